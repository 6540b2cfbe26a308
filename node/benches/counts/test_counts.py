"""Tests the parser, the attribution to stages, the comparison, ports and the HTTP load.

No test needs valgrind.
"""

import json
import random
import socket
import tempfile
import unittest
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import expected
import stages
from callgrind import Profile, parse
from cluster import Location, Node, crc32c, reserve_ports
from counts import summarize, table
from errors import CountError
from http_load import HttpCalls, HttpLoad, parse_response

DRIVER = "understudy_server::shard::driver::Driver::run::{{closure}}"
PRIMARY = "understudy_protocol::shard::primary::requests::<impl Primary>::on_write"

SAMPLE = f"""# callgrind format
cmd:  understudy node --name=node-1
events: Ir
summary: 220

ob=(1) /usr/bin/understudy
fl=(1) ???
fn=(1) {DRIVER}
0 10
cfn=(2) {PRIMARY}
calls=2 0
0 110
cob=(2) libc.so.6
cfi=(2) memcpy.S
cfn=(3) memcpy
calls=1 40
* 100

fn=(2)
0 20
cfn=(3)
calls=3 40
+1 60
cfn=(4) mi_malloc
calls=4 0
-1 30

fn=(3)
40 150
+2
+3 10

fn=(4)
0 20
cfn=(5) mi_malloc_small
calls=4 0
0 10

fn=(5)
0 10

totals: 220
"""


def sample() -> Profile:
    return parse(SAMPLE.splitlines())


class Parsing(unittest.TestCase):
    def test_the_cost_of_a_call_is_not_the_callers_own(self) -> None:
        profile = sample()
        self.assertEqual((profile.own[DRIVER], profile.own["memcpy"], profile.own.total()), (10, 160, 220))
        self.assertEqual((profile.inclusive[PRIMARY, "memcpy"], profile.calls[PRIMARY, "memcpy"]), (60, 3))

    def test_with_simulated_caches_the_cost_is_the_instruction_misses(self) -> None:
        profile = parse(["events: Ir Dr Dw I1mr D1mr", "fn=main", "0 90 8 7 6 5", "+1 40 3", "totals: 130"])
        self.assertEqual(profile.own["main"], 6)

    def test_a_truncated_profile_is_rejected(self) -> None:
        with self.assertRaisesRegex(CountError, "truncated"):
            parse(SAMPLE.splitlines()[:-1])

    def test_an_undefined_name_is_reported_with_its_line(self) -> None:
        with self.assertRaisesRegex(CountError, "line 2 "):
            parse(["events: Ir", "fn=(9)"])

    def test_corrupt_input_raises_no_other_error(self) -> None:
        rng = random.Random(1)
        for _ in range(2_000):
            text = list(SAMPLE)
            for _ in range(3):
                text[rng.randrange(len(text))] = rng.choice(["", "\n", "=", " ", "(", "x", "7"])
            with suppress(CountError):
                parse("".join(text).splitlines())


class Attribution(unittest.TestCase):
    def test_a_shared_function_is_divided_among_the_stages_of_its_callers(self) -> None:
        costs = stages.attribute(sample())[0]
        self.assertAlmostEqual(costs[stages.PRIMARY], 110)
        self.assertAlmostEqual(costs[stages.DRIVER], 110)

    def test_calls_within_the_allocator_are_not_allocations(self) -> None:
        self.assertEqual(stages.allocations(sample()), 4)

    def test_polls_of_the_stepped_clock_are_ignored(self) -> None:
        own = Counter({"main": 5, "stepped_wait_epoll": 7, "epoll_wait": 9})
        profile = Profile(own, Counter({("stepped_wait_epoll", "epoll_wait"): 9}))
        self.assertEqual(stages.attribute(profile)[1], {"main": 5})

    def test_stages_add_up_to_the_total_in_any_call_graph(self) -> None:
        rng = random.Random(2)
        names = [DRIVER, PRIMARY, *"abcdef"]
        for _ in range(200):
            own = Counter({name: rng.randrange(100) for name in names})
            calls = Counter({(rng.choice(names), rng.choice(names)): rng.randrange(100) for _ in range(12)})
            self.assertAlmostEqual(sum(stages.attribute(Profile(own, calls))[0].values()), own.total())

    def test_all_threads_but_those_of_maintenance_are_in_the_total(self) -> None:
        threads = [(name, sample()) for name in ("data-0", "writer", "drainer", "rocksdb:low", "tokio")]
        counts = summarize(threads, 2, client=False)
        self.assertEqual((counts.total, counts.stages[stages.STORE], counts.allocations), (330, 110, 6))
        self.assertEqual((counts.maintenance, counts.other_threads), (220, 110))
        self.assertEqual(next(iter(counts.functions)), "memcpy")
        client = summarize(threads, 2, client=True)
        self.assertRegex(table({"lazy": counts, "client": client}), r"\| total +\| +330 \| +550 \|")


class Comparison(unittest.TestCase):
    def setUp(self) -> None:
        self.file = Path(self.enterContext(tempfile.TemporaryDirectory())) / "expected.json"
        self.limit: expected.Totals = {"total": 60_000, "allocations": 20}

    def test_a_rise_of_five_percent_passes(self) -> None:
        self.assertEqual(expected.rises({"total": 63_000, "allocations": 21}, self.limit), [])

    def test_a_larger_rise_of_either_total_fails(self) -> None:
        self.assertEqual(len(expected.rises({"total": 63_001, "allocations": 20}, self.limit)), 1)
        rises = expected.rises({"total": 100, "allocations": 22}, self.limit)
        self.assertEqual(rises, ["allocations rose by 10.0 %, from 20 to 22"])

    def test_a_fall_is_noticed(self) -> None:
        self.assertFalse(expected.has_fallen({"total": 59_000, "allocations": 20}, self.limit))
        self.assertTrue(expected.has_fallen({"total": 50_000, "allocations": 20}, self.limit))

    def test_an_update_keeps_the_other_workloads(self) -> None:
        counts = summarize([("data-0", sample())], 1, client=False)
        expected.update(self.file, {"lazy": counts, "read": counts})
        expected.update(self.file, {"read": replace(counts, total=7)})
        totals = {name: entry["total"] for name, entry in expected.read(self.file).items()}
        self.assertEqual(totals, {"lazy": 220, "read": 7})

    def test_a_malformed_file_is_rejected(self) -> None:
        for text in ("", "[]", '{"lazy": 1}', '{"lazy": {"total": 0, "allocations": 1}}'):
            self.file.write_text(text)
            with self.assertRaises(CountError):
                expected.read(self.file)


class Ports(unittest.TestCase):
    def test_a_reserved_block_is_not_chosen_again(self) -> None:
        with ExitStack() as cleanup:
            self.assertEqual(len({reserve_ports(cleanup) for _ in range(200)}), 200)


def http_response(body: object, status: int = 200) -> bytes:
    text = json.dumps(body)
    return f"HTTP/1.1 {status} X\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode()


class Http(unittest.TestCase):
    def connect(self, *, forwarded: bool, transfers: bool = False) -> tuple[HttpLoad, socket.socket]:
        """Connects one paying client to node 1, which is the primary of `near` but not of `far`."""
        cleanup = self.enterContext(ExitStack())
        listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        calls = HttpCalls(pays=True, forwarded=forwarded, transfers=transfers)
        accounts = {"near": Location(0, 1), "far": Location(1, 2)}
        if transfers:
            accounts |= {"nearby": Location(0, 1), "remote": Location(1, 2)}
        load = HttpLoad(calls, "shop", accounts, [Node(1, listener.getsockname())], 1, cleanup)
        server = cleanup.enter_context(listener.accept()[0])
        server.settimeout(60)
        return load, server

    def test_requests_take_one_route_and_have_new_keys(self) -> None:
        for forwarded, account, primary in ((False, b'"near"', 1), (True, b'"far"', 2)):
            load, server = self.connect(forwarded=forwarded)
            requests = set()
            for _ in range(20):
                load.take_turn()
                load.take_turn()
                requests.add(server.recv(65_536))
                server.sendall(http_response({"outcome": "applied", "duplicate": False, "primary": primary}))
            self.assertEqual([request.count(account) for request in requests], [2] * 20)

    def test_a_transfer_spans_two_shards_and_goes_to_the_primary_of_its_smallest_key(self) -> None:
        load, server = self.connect(forwarded=False, transfers=True)
        pairs = set()
        for _ in range(50):
            load.take_turn()
            load.take_turn()
            debit, credit = json.loads(server.recv(65_536).partition(b"\r\n\r\n")[2])["ops"]
            self.assertEqual(debit["delta"], -credit["delta"])
            pairs.add((debit["key"], credit["key"]))
            server.sendall(http_response({"outcome": "applied", "duplicate": False, "primary": 1}))
        outgoing = {("near", "remote"), ("nearby", "remote")}
        self.assertEqual(pairs, outgoing | {(payee, payer) for payer, payee in outgoing})

    def test_a_payment_that_did_not_run_at_its_primary_is_an_error(self) -> None:
        for wrong in ({"outcome": "condition_failed"}, {"duplicate": True}, {"primary": 2}):
            load, server = self.connect(forwarded=False)
            load.take_turn()
            server.sendall(http_response({"outcome": "applied", "duplicate": False, "primary": 1} | wrong))
            with self.assertRaisesRegex(CountError, "expected a response"):
                load.take_turn()

    def test_a_response_is_parsed_only_when_complete(self) -> None:
        response = http_response({"key": "a"})
        self.assertEqual({parse_response(response[:end]) for end in range(len(response))}, {None})
        self.assertEqual(parse_response(response), {"key": "a"})

    def test_a_failure_is_reported_with_its_body(self) -> None:
        with self.assertRaisesRegex(CountError, "OVERLOADED"):
            parse_response(http_response({"reason": "OVERLOADED"}, 503))

    def test_the_checksum_of_keys_has_the_check_value_of_crc32c(self) -> None:
        self.assertEqual(crc32c(b"123456789"), 0xE306_9283)
