"""Compares the plan with the repository, and tests which parts `make quick` chooses."""

import re
import unittest
from pathlib import Path

import plan
import quick

ROOT = Path(__file__).resolve().parents[2]


class Plan(unittest.TestCase):
    def test_each_part_has_a_function(self):
        functions = re.findall(r"^(\S+)\(\) \{", (ROOT / ".ci/parts").read_text(), re.MULTILINE)
        self.assertEqual({part.name for part in plan.EVERYTHING} - set(functions), set())

    def test_everything_runs_each_make_target_that_is_a_check(self):
        rules = re.findall(r"^([a-z][a-z_ -]*):(?!=)", (ROOT / "Makefile").read_text(), re.MULTILINE)
        others = {"test", "quick", "everything", "build", "build-pgo", "demo", "counts"}
        others |= {"bench-peers", "bench-money", "bench-shards", "bench-growth"}
        # The part `installers` includes this target's test.
        others.add("pip-npm")
        # This target only runs other parts again.
        others.add("repeat")
        names = {part.name for part in plan.EVERYTHING}
        self.assertEqual(set(" ".join(rules).split()) - others, names | set(plan.GROUPS))

    def test_the_hosted_jobs_together_run_the_gate(self):
        jobs = re.findall(r" parts: (.*)", (ROOT / ".github/workflows/gate.yml").read_text())
        self.assertEqual(plan.select(" ".join(jobs).split()), plan.GATE)

    def test_no_test_is_retried(self):
        self.assertEqual(re.findall(r"retries = (.*)", (ROOT / ".config/nextest.toml").read_text()), ["0"])

    def test_references_name_existing_parts(self):
        for names in [*plan.GROUPS.values(), *quick.OTHER_FILES.values()]:
            self.assertEqual([name for name in names if not plan.select([name])], [])
        for index, part in enumerate(plan.EVERYTHING):
            self.assertIn(part.needs, [None, *(earlier.name for earlier in plan.EVERYTHING[:index])])


class Quick(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.packages = quick.workspace_packages()

    def parts(self, *files):
        return {part.name: part.arguments for part in quick.parts_for(list(files), self.packages)}

    def packages_for(self, *files):
        return re.findall(r"package\(understudy-(\w+)\)", self.parts(*files)["test_changed"][-1])

    def test_a_file_belongs_to_the_innermost_package(self):
        self.assertEqual(self.packages_for("node/server/src/lib.rs"), ["server"])
        self.assertEqual(self.packages_for("node/tests/servers/main.rs"), ["node"])
        self.assertEqual(self.packages_for("node/protocol/scenarios/a.txt"), ["protocol"])
        self.assertEqual(self.packages_for("client/conformance/drivers/rust.rs"), ["client"])
        self.assertEqual(len(self.packages_for("Cargo.lock")), len(self.packages))

    def test_a_package_is_formatted_linted_and_tested_with_the_docs(self):
        parts = self.parts("node/store/src/lib.rs")
        self.assertEqual(list(parts), ["reformat", "lint_changed", "test_changed"])
        self.assertLess({"--lib", "--test=storage", "--test=docs"}, set(parts["test_changed"]))

    def test_a_page_runs_only_the_tests_of_the_docs(self):
        parts = self.parts("docs/guide/retries.md", "jepsen/README.md")
        self.assertEqual(list(parts), ["test_changed"])
        self.assertNotIn("--lib", parts["test_changed"])

    def test_a_library_runs_its_own_checks_instead_of_those_of_the_rust_client(self):
        self.assertIn("python_library", self.parts("client/python/src/a.py"))
        self.assertEqual(self.packages_for("client/python/src/a.py"), [])

    def test_the_tests_of_the_docs_exist(self):
        targets = {flag for package in self.packages for flag in package.tested_targets}
        self.assertLess({f"--test={name}" for name in quick.DOCS_TESTS}, targets)
        for name in re.findall(r"\^(\w+)::", quick.DOCS_TESTS["forecast"] + quick.FORECAST_TEST):
            self.assertTrue((ROOT / f"node/forecast/tests/{name}.rs").exists(), name)

    def test_each_file_of_tests_is_in_its_test_program(self):
        mains = [main for it in self.packages for main in (ROOT / it.directory).glob("tests/**/main.rs")]
        self.assertGreater(len(mains), 5)
        for main in mains:
            modules = {path.stem for path in main.parent.glob("*.rs")} - {"main"}
            modules |= {path.parent.name for path in main.parent.glob("*/mod.rs")}
            self.assertLessEqual(modules, set(re.findall(r"mod (\w+);", main.read_text())), main)
