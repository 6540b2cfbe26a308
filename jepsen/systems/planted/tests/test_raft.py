"""Tests the server without bugs, on a network that delivers every message in order."""

import tempfile
import unittest
from collections import deque
from pathlib import Path

from raft import Follower, Raft
from storage import Entry, Storage


class CatchUp(unittest.TestCase):
    def server(self, me, terms, network):
        disk = Storage(Path(self.enterContext(tempfile.TemporaryDirectory())))
        self.addCleanup(disk.file.close)
        disk.save_vote(terms[-1], None)
        disk.save_entries(0, [Entry(term=term, id=None, command={}) for term in terms])
        return Raft(me, 2, disk, lambda to, message: network.append((me, to, message)))

    def test_a_conflicting_follower_catches_up_with_several_messages_in_flight(self):
        for heartbeats in range(1, 10):
            for deliveries_between in range(4):
                with self.subTest(heartbeats=heartbeats, deliveries_between=deliveries_between):
                    self.check_catch_up(heartbeats, deliveries_between)

    def check_catch_up(self, heartbeats, deliveries_between):
        network = deque()
        leader = self.server(0, [1] * 411 + [2] * 200, network)
        follower = self.server(1, [1] * 412, network)
        leader.leader, leader.followers = 0, {1: Follower(sent=len(leader.disk.log))}

        def deliver(count):
            for _ in range(count):
                if network:
                    sender, to, message = network.popleft()
                    (leader, follower)[to].receive(sender, message)

        for _ in range(heartbeats):
            leader.broadcast()
            deliver(deliveries_between)
        deliver(2000)
        self.assertEqual(leader.followers[1].matched, len(leader.disk.log))
        self.assertEqual(follower.disk.log, leader.disk.log)
