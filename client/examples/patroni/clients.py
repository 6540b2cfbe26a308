"""Two clients that work through the whole example: one inserts rows, the other asks both servers whether they are the primary."""

import threading
import time

import psycopg

from servers import PASSWORD

PAUSE = 0.05


def connect(databases, **more):
    hosts = ",".join("127.0.0.1" for _ in databases)
    ports = ",".join(str(database.port) for database in databases)
    return psycopg.connect(host=hosts, port=ports, user="postgres", password=PASSWORD, connect_timeout=2, autocommit=True, **more)


def connect_to_primary(databases):
    return connect(databases, target_session_attrs="read-write")


class Writer(threading.Thread):
    def __init__(self, databases):
        super().__init__(daemon=True)
        self.databases = databases
        # Of each acknowledged row: its number, when it was sent, when it was acknowledged.
        self.acknowledged = []

    def run(self):
        number = 0
        while True:
            try:
                with connect_to_primary(self.databases) as connection:
                    while True:
                        number += 1
                        sent = time.monotonic()
                        connection.execute("INSERT INTO rows VALUES (%s)", [number])
                        self.acknowledged.append((number, sent, time.monotonic()))
                        time.sleep(PAUSE)
            except psycopg.Error:
                time.sleep(PAUSE)

    def first_after(self, moment):
        """When the first row that was sent after it was acknowledged."""
        return next((done for _, sent, done in self.acknowledged if sent > moment), None)

    def longest_pause(self, since):
        times = [since, *(done for _, _, done in self.acknowledged if done > since), time.monotonic()]
        return max(later - earlier for earlier, later in zip(times, times[1:]))


class Observer(threading.Thread):
    def __init__(self, databases):
        super().__init__(daemon=True)
        self.databases = databases
        self.connections = {}
        self.primary = None
        self.looks = self.without_primary = self.with_two = 0

    def run(self):
        first, second = self.databases
        while True:
            # If the first one is a primary before and after the second one is, both are at once.
            before, between, after = (self.is_primary(database) for database in (first, second, first))
            self.primary = second if between else first if before or after else None
            self.looks += 1
            self.without_primary += self.primary is None
            self.with_two += before and between and after
            time.sleep(PAUSE)

    def is_primary(self, database):
        try:
            if database not in self.connections:
                self.connections[database] = connect([database])
            return not self.connections[database].execute("SELECT pg_is_in_recovery()").fetchone()[0]
        except psycopg.Error:
            if connection := self.connections.pop(database, None):
                connection.close()
            return False
