"""Runs the scheduler in a temporary repository, whose parts are scripted."""

import os
import re
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import changes
import plan

GATE = Path(__file__).resolve().parent
PARTS = """
await() { for _ in {1..1200}; do [[ -e target/$1 ]] && return; sleep 0.05; done; exit 9; }
echo "$1" >>target/started
[[ ! -e target/$1.sh ]] || source "target/$1.sh"
"""
# Has a child that outlives any test, unless the scheduler stops it.
HANG = "sleep 600 & echo $! >target/pid; touch target/hanging; echo hanging; wait"


class Skips(unittest.TestCase):
    def test_a_skip_is_listed_wherever_the_output_of_its_test_begins(self):
        for start in ["", "running 1 test\n", "running 1 test\ntest a::b ... "]:
            report = f'<testcase name="a::b">\n  <system-out>{start}skipped: no etcd\nnot skipped: this\n'
            command = ["bash", GATE.parent / "parts", "list_skips", "-"]
            listed = subprocess.check_output(command, input=report, text=True)
            self.assertEqual(listed, "SKIPPED: a::b: no etcd\n")


class Runs(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.addCleanup(os.chdir, Path.cwd())
        os.chdir(directory.name)
        Path(".ci").mkdir()
        Path("target").mkdir()
        Path(".ci/parts").write_text(PARTS)
        Path(".gitignore").write_text("target\n")
        subprocess.run(["git", "init", "--quiet"], check=True)
        self.commit()

    def commit(self):
        git = ["git", "-c", "user.name=test", "-c", "user.email=test", "-c", "commit.gpgsign=false"]
        subprocess.run([*git, "add", "."], check=True)
        subprocess.run([*git, "commit", "--quiet", "--message=test"], check=True)

    def start(self, *arguments, **scripts):
        for name, script in scripts.items():
            Path(f"target/{name}.sh").write_text(script)
        Path("target/started").write_text("")
        env = os.environ | {"CARGO_TARGET_DIR": "target"}
        command = [sys.executable, "-B", GATE, *arguments]
        return subprocess.Popen(command, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def gate(self, status, *arguments, **scripts):
        process = self.start(*arguments, **scripts)
        output = process.communicate()[0]
        self.assertEqual(process.returncode, status, output)
        return output

    def started(self):
        return Path("target/started").read_text().split()

    def assert_child_has_ended(self):
        stat = Path(f"/proc/{Path('target/pid').read_text().strip()}/stat")
        self.assertTrue(not stat.exists() or ") Z " in stat.read_text())

    def test_the_gate_runs_each_of_its_parts_once_and_overlaps_the_lanes(self):
        self.gate(0, unit="touch target/a; await b", fuzz="touch target/b; await a; [[ $(nice) == 19 ]]")
        self.assertCountEqual(self.started(), [part.name for part in plan.GATE])

    def test_a_part_waits_for_its_build_and_the_installers_for_all_earlier_parts(self):
        build, unit = "sleep 0.3; touch target/a", "test -e target/a && sleep 0.3 && touch target/b"
        self.gate(0, "installers", "unit", build_tests=build, unit=unit, installers="test -e target/b")

    def test_the_cpu_time_of_a_part_includes_its_orphans(self):
        spin = "(ulimit -t 1; while :; do :; done)"
        orphan = f"({spin} & echo $! >target/pid); while [[ -e /proc/$(<target/pid) ]]; do sleep 0.2; done"
        self.assertRegex(self.gate(0, "fmt", fmt=orphan), r"fmt +passed +[\d.]+ +[1-9]\n")

    def test_the_20_slowest_tests_are_listed(self):
        unit = 'for n in {1..30}; do echo "   PASS [  $n.000s] ( $n/30) crate test_$n"; done'
        listed = re.findall(r" s  crate test_(\d+)", self.gate(0, "unit", unit=unit))
        self.assertEqual(listed, [str(number) for number in range(30, 10, -1)])

    def test_jobs_limits_the_concurrent_suites(self):
        fmt = "touch target/a; await b; sleep 0.3; touch target/ended"
        alerts, scripts = "touch target/b; await ended", "test -e target/ended"
        self.gate(0, "fmt", "alerts", "scripts", "--jobs=2", fmt=fmt, alerts=alerts, scripts=scripts)

    def test_a_failure_in_the_background_stops_the_gate_and_is_shown_last(self):
        output = self.gate(1, fmt=HANG, clippy="await hanging; echo 'a warning'; exit 3")
        self.assertIn("a warning\n\nThe run took", output)
        self.assertRegex(output, "clippy +failed .* exit status 3")
        self.assertNotIn("alerts", self.started())
        self.assert_child_has_ended()

    def test_keep_going_runs_the_other_parts_and_still_fails(self):
        self.assertRegex(self.gate(1, "fmt", "alerts", "--keep-going", fmt="exit 1"), "alerts +passed")

    def test_a_part_that_hangs_fails(self):
        self.assertRegex(self.gate(1, "fmt", "--part-minutes=0.01", fmt=HANG), "fmt +failed .* timed out")

    def test_a_skip_without_a_reason_is_a_failure(self):
        self.gate(1, "fmt", fmt="exit 77")

    def test_wrong_arguments_start_no_part(self):
        for arguments in (["fmt", "fnt"], ["--restart"], ["--jobs=0"], ["quick", "--since=nowhere"]):
            self.gate(2, *arguments)
            self.assertEqual(self.started(), [])

    def test_everything_continues_after_a_failure_explains_skips_and_resumes(self):
        skip = "echo 'SKIPPED: no root'"
        output = self.gate(1, "everything", build_tools="exit 1", shop=f"{skip}; exit 77", unit=skip)
        self.assertRegex(output, "fuzz +skipped .* build_tools failed")
        self.assertRegex(output, "shop +skipped .* no root")
        self.assertRegex(output, "unit +passed .* skipped: no root")
        self.assertRegex(output, "installers +passed")
        unfinished = re.findall(r"^(\S+) +(?:failed|skipped) ", output, re.MULTILINE)

        output = self.gate(0, "everything", build_tools="", shop="")
        self.assertCountEqual(self.started(), [*unfinished, "build_program"])
        self.assertIn(f"{len(plan.EVERYTHING)} passed, 0 failed, 0 skipped", output)

        Path("new.rs").write_text("")
        self.assertRegex(self.gate(0, "everything", "--resume"), "fmt +passed .* ran on ")
        self.assertEqual(self.started(), [])
        self.gate(0, "everything")
        self.assertEqual(len(self.started()), len(plan.EVERYTHING))

    def test_an_interrupted_run_stops_its_processes_and_keeps_its_results(self):
        for flags, runs_fmt in (([], True), ([], False), (["--restart"], True)):
            with self.start("everything", *flags, alerts=HANG) as process:
                next(line for line in process.stdout if line == "hanging\n")
                process.send_signal(signal.SIGTERM)
                self.assertRegex(process.stdout.read(), "alerts +skipped .* interrupted")
            self.assertEqual(process.returncode, 130)
            self.assertEqual("fmt" in self.started(), runs_fmt)
            self.assert_child_has_ended()

    def test_the_change_is_the_uncommitted_files_or_else_the_last_commit(self):
        for name in ("a b.rs", "ü.rs"):
            Path(name).write_text("text")
            self.assertEqual(changes.changed_files(None), [name])
            self.commit()
            self.assertEqual(changes.changed_files(None), [name])
        self.assertEqual(changes.changed_files("HEAD~2"), ["a b.rs", "ü.rs"])
        subprocess.run(["git", "mv", "a b.rs", "c.rs"], check=True)
        self.assertEqual(changes.changed_files(None), ["a b.rs", "c.rs"])
