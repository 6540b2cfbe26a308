"""A subscriber in Python that takes part in consent: it is asked before an update takes effect, and can refuse it.

It keeps its settings in a file, so that it starts without the cluster, and accepts an update only when that is in the file, too.
`understudy put all/threads 8 -n config --consent-ms 10000` asks it.
"""

import argparse
import json
import os
import queue
import time

import grpc
from google.protobuf import message_factory

from example import PACKAGE, Cluster, to_bytes, uuid7

KEEP_MS = 60_000  # so long it is still asked when nothing is heard of it
REPORT_SECONDS = 5.0  # a server lets go who says nothing for 30 s
SILENCE_SECONDS = 15.0  # the server responds to each report


def check(settings):
    """Why these cannot be used, or None: the application's part."""
    threads = settings.get("all/threads", "1")
    return None if threads.isdigit() else f"'{threads}' is no number of threads"


class Subscriber:
    def __init__(self, path, name, scope):
        self.path, self.name, self.scope = path, name, scope
        # `used` are the last good settings; `accepted` what updates that are still open would change.
        self.kept = {"id": uuid7().hex(), "used": {}, "accepted": {}}
        if os.path.exists(path):
            with open(path, encoding="utf-8") as file:
                self.kept = json.load(file)
        self.show()

    def show(self):
        print("uses", json.dumps(self.kept["used"], sort_keys=True), flush=True)

    def keep(self):
        """On the disk before anybody is told that it is."""
        with open(self.path + ".new", "w", encoding="utf-8") as file:
            json.dump(self.kept, file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(self.path + ".new", self.path)
        folder = os.open(os.path.dirname(os.path.abspath(self.path)), os.O_RDONLY)
        os.fsync(folder)
        os.close(folder)

    def follow(self, cluster, namespace):
        """One stream, until it breaks. Each begins with the whole state, and then with what is open."""
        method = cluster.pool.FindServiceByName(f"{PACKAGE}.Distribution").methods_by_name["Subscribe"]
        request = message_factory.GetMessageClass(method.input_type)
        response = message_factory.GetMessageClass(method.output_type)
        begin = {
            "namespace": namespace,
            "subscriber_id": bytes.fromhex(self.kept["id"]),
            "name": self.name,
            "scope": [prefix.encode() for prefix in self.scope],
            "keep_ms": KEEP_MS,
        }
        self.said, self.answers = queue.SimpleQueue(), {}
        self.newest, self.at, self.coming = {}, None, None
        self.shows, self.rejected = None, ""
        self.said.put({"begin": begin})
        self.heard_at = time.monotonic()
        channel = cluster.channels[cluster.first % len(cluster.channels)]
        subscribe = channel.stream_stream(
            f"/{PACKAGE}.Distribution/Subscribe",
            request_serializer=to_bytes,
            response_deserializer=response.FromString,
        )
        self.stream = subscribe(request(**said) for said in self.requests())
        for message in self.stream:
            self.heard_at = time.monotonic()
            kind = message.WhichOneof("kind")
            if kind in ("update", "offer", "settled"):
                getattr(self, "on_" + kind)(getattr(message, kind))

    def requests(self):
        """Yields each answer at once, and repeats it with each report until its outcome arrives."""
        report_at = time.monotonic() + REPORT_SECONDS
        while True:
            try:
                yield self.said.get(timeout=max(0.0, report_at - time.monotonic()))
            except queue.Empty:
                if time.monotonic() - self.heard_at > SILENCE_SECONDS:
                    self.stream.cancel()
                    return
                yield {"report": {"has": self.at, "shows": self.shows, "rejected": self.rejected}}
                yield from list(self.answers.values())
                report_at = time.monotonic() + REPORT_SECONDS

    def on_update(self, update):
        """A newer state. It may come in parts, of which nothing holds before the last one came."""
        if self.coming is None:
            self.coming = {} if update.whole else dict(self.newest)
        change(self.coming, update)
        if not update.more:
            if update.whole:
                self.kept["accepted"] = {}  # what is still open is offered again
            self.newest, self.at, self.coming = self.coming, update.through, None
            self.use()

    def on_offer(self, offer):
        """An update that waits for consent: accepted if it can be used, and is on the disk."""
        settings = dict(self.newest)
        keys = change(settings, offer)
        why = check(settings)
        if why is None:
            self.kept["accepted"][str(offer.update)] = {key: settings.get(key) for key in keys}
            self.keep()
        print("accepts" if why is None else f"refuses: {why}", flush=True)
        answer = {"update": offer.update, "opened": offer.opened, "accepted": why is None, "reason": why or ""}
        self.answers[str(offer.update)] = {"answer": answer}
        self.said.put({"answer": answer})

    def on_settled(self, settled):
        """It took effect with the consent of all, or what was offered is worth nothing any more."""
        self.answers.pop(str(settled.update), None)
        changes = self.kept["accepted"].pop(str(settled.update), {})
        if settled.taken:
            settings = {**self.newest, **changes}
            self.newest = {key: value for key, value in settings.items() if value is not None}
            self.at = settled.through
            self.use()

    def use(self):
        why = check(self.newest)
        self.rejected = why or ""
        if why is not None:
            print(f"keeps the last good settings: {why}", flush=True)
            return
        if self.newest != self.kept["used"]:
            self.kept["used"] = self.newest
            self.keep()
            self.show()
        self.shows = self.at


def change(settings, told):
    """Gives the keys that it names."""
    for item in told.objects:
        plain = (part.value.data for part in item.components if part.name == b"")
        settings[item.key.decode()] = next(plain, b"").decode()
    for key in told.deleted:
        settings.pop(key.decode(), None)
    return [item.key.decode() for item in told.objects] + [key.decode() for key in told.deleted]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--endpoints", default="127.0.0.1:7420", help="host:port,... of some nodes")
    parser.add_argument("--namespace", default="config")
    parser.add_argument("--scope", default="all/", help="key prefixes, separated by commas")
    parser.add_argument("--name", default="python", help="as who publishes sees it")
    parser.add_argument("--file", default="settings.json", help="where it keeps its settings")
    arguments = parser.parse_args()
    subscriber = Subscriber(arguments.file, arguments.name, arguments.scope.split(","))
    cluster = Cluster([endpoint.removeprefix("http://") for endpoint in arguments.endpoints.split(",")])
    while True:
        try:
            subscriber.follow(cluster, arguments.namespace)
        except grpc.RpcError as error:
            print(f"asking the next server: {error.details()}", flush=True)
        cluster.first += 1
        time.sleep(0.5)


if __name__ == "__main__":
    main()
