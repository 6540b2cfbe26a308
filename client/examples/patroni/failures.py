"""Kills the primary of PostgreSQL, then that of Understudy, then both at once, and checks what clients saw. run.sh starts this."""

import contextlib
import shutil
import signal
import sys
import time
from pathlib import Path

import psycopg

from clients import Observer, Writer, connect_to_primary
from servers import TTL, Database, Understudy, ask, kill

# Seconds, for each step.
PATIENCE = 120


def tell(what, seconds):
    print(f"{seconds:6.1f} s  {what}", flush=True)


def wait(what, is_done, since):
    """Prints the time waited, and returns the result of `is_done`. No response counts as not done."""
    why = ""
    while time.monotonic() < since + PATIENCE:
        try:
            if done := is_done():
                tell(what, time.monotonic() - since)
                return done
        except (OSError, psycopg.OperationalError) as error:
            why = f" ({error})"
        time.sleep(0.1)
    raise RuntimeError(f"not within {PATIENCE} s: {what}{why}")


def check(holds, otherwise):
    if not holds:
        raise RuntimeError(otherwise)


class Example:
    def __init__(self, understudy, databases):
        self.understudy, self.databases = understudy, databases
        self.writer, self.observer = Writer(databases), Observer(databases)

    def start(self, began):
        first, second = self.databases
        self.observer.start()
        first.start()
        with wait(f"{first.name} is the primary", lambda: connect_to_primary(self.databases), began) as connection:
            connection.execute("CREATE TABLE rows (number bigint PRIMARY KEY)")
        self.writer.start()
        self.bring_back(second, began)
        wait("Understudy is seen to have all copies", self.understudy.is_whole, began)

    def bring_back(self, database, since):
        database.start()
        wait(f"{database.name} is a synchronous standby", database.is_synchronous_standby, since)

    def kill_primaries(self, *, of_postgresql, of_understudy):
        database, node = self.observer.primary, self.understudy.primary()
        check(database and node, "there is no primary to kill")
        victims = database.processes() if of_postgresql else []
        victims += [self.understudy.process_at(node)] if of_understudy else []
        without_primary = self.observer.without_primary
        kill(victims)
        killed = time.monotonic()
        if of_understudy:
            other = next(other for other in self.understudy.nodes if other != node)
            wait("Understudy answers again", lambda: ask(f"{other}/v3/kv/range", b'{"key": "AA=="}'), killed)
        if of_postgresql:
            other = next(other for other in self.databases if other is not database)
            wait(f"{other.name} is the primary", lambda: self.observer.primary is other, killed)
            wait("rows are written again", lambda: self.writer.first_after(killed), killed)
            self.bring_back(database, killed)
        else:
            # A lease that was lost or not renewed would have ended by then.
            wait(f"{database.name} has outlived its lease's time", lambda: self.writer.first_after(killed + TTL + 5), killed)
            stayed = self.observer.primary is database and self.observer.without_primary == without_primary
            check(stayed, f"{database.name} did not stay the primary")
            tell("was the longest pause between two rows", self.writer.longest_pause(killed))
        if of_understudy:
            wait("Understudy is seen to have all copies", self.understudy.is_whole, killed)
        check(self.observer.with_two == 0, "there were two primaries at once")

    def count(self):
        acknowledged = {number for number, _, _ in self.writer.acknowledged}
        with connect_to_primary(self.databases) as connection:
            missing = acknowledged - {number for (number,) in connection.execute("SELECT number FROM rows")}
        check(self.writer.is_alive() and self.observer.is_alive(), "a client ended")
        check(not missing, f"{len(missing)} acknowledged rows are missing")
        print(f"\nall {len(acknowledged)} acknowledged rows are there; none of {self.observer.looks} looks found two primaries")


def run(program, binaries, folder):
    with contextlib.ExitStack() as running:
        print("start", flush=True)
        began = time.monotonic()
        understudy = Understudy(program, folder)
        running.callback(understudy.stop)
        understudy.wait()
        tell("Understudy serves", time.monotonic() - began)
        databases = [Database(name, binaries, folder, understudy.nodes) for name in ("pg-1", "pg-2")]
        for database in databases:
            running.callback(database.stop)
        example = Example(understudy, databases)
        example.start(began)
        for title, of_postgresql, of_understudy in [
            ("the primary of PostgreSQL is killed, with its Patroni", True, False),
            ("the primary of Understudy is killed", False, True),
            ("both are killed at once", True, True),
        ]:
            print(f"\n{title}", flush=True)
            example.kill_primaries(of_postgresql=of_postgresql, of_understudy=of_understudy)
        example.count()


def main():
    program, binaries, folder = sys.argv[1], sys.argv[2], Path(sys.argv[3])
    for stop in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(stop, signal.default_int_handler)
    folder.mkdir()
    folder.chmod(0o755)
    try:
        run(program, binaries, folder)
    except (RuntimeError, OSError, psycopg.Error, KeyboardInterrupt) as error:
        sys.exit(f"patroni: {str(error) or 'stopped'}; the logs are in {folder}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
