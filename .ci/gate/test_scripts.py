"""Runs copies of `.ci/run` and `.ci/parts`, with replacements for the scripts that they call."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parent.parent


class Scripts(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)
        self.write(".ci/setup", "echo setup has run; exit 7")
        (self.root / ".ci/gate").symlink_to(CI / "gate")
        for name in ["run", "parts"]:
            shutil.copy(CI / name, self.root / ".ci")

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)

    def bash(self, status, *arguments):
        env = os.environ | {"CARGO_TARGET_DIR": "target", "PATH": f"{self.root}/bin:{os.environ['PATH']}"}
        ended = subprocess.run(
            ["bash", *arguments], cwd=self.root, env=env, text=True, capture_output=True, check=False
        )
        self.assertEqual(ended.returncode, status, ended.stderr)
        return ended.stdout

    def test_the_help_installs_nothing(self):
        for arguments in [["--help"], ["-h"], ["fmt", "--help"]]:
            self.assertTrue(self.bash(0, ".ci/run", *arguments).startswith("usage: bash .ci/run"))
        for arguments in [[], ["fmt"]]:
            self.assertEqual(self.bash(7, ".ci/run", *arguments), "setup has run\n")

    def test_the_installers_report_a_run_without_pgo_also_after_a_run_with_pgo(self):
        for name in ["bin/cargo", "bin/dpkg", "bin/fakeroot", "node/packaging/pip-npm.sh"]:
            self.write(name, "")
        with_pgo = "mkdir -p target/pgo; touch target/pgo/understudy.profdata"
        self.write("node/packaging/test-deb.sh", with_pgo)
        self.assertEqual(self.bash(0, ".ci/parts", "installers"), "")
        self.write("node/packaging/test-deb.sh", "")
        self.assertRegex(self.bash(0, ".ci/parts", "installers"), "^SKIPPED: the build with PGO")
