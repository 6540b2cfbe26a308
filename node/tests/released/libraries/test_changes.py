"""Tests which changes of a signature can be recorded."""

import tempfile
import unittest
from pathlib import Path

from compare import check
from python_api import Api

RELEASED = "def get(key: str, limit: int = 1) -> int: ..."


class Changes(unittest.TestCase):
    def setUp(self) -> None:
        self.package = Path(self.enterContext(tempfile.TemporaryDirectory())) / "library"
        self.package.mkdir()
        self.assertEqual(self.problems(RELEASED, record=True), "")

    def problems(self, source: str, *, record: bool) -> str:
        (self.package / "__init__.py").write_text(source)
        return "".join(check(self.package / "list.txt", Api(self.package).facts(), record=record))

    def test_additions_fail_until_they_are_recorded(self) -> None:
        source = RELEASED
        for old, new in [("= 1", "= 1, fast: bool = False"), ("str", "str | bytes"), ("bytes", "bytes = ''")]:
            source = source.replace(old, new)
            self.assertIn("not recorded", self.problems(source, record=False))
            self.assertEqual(self.problems(source, record=True), "")
            self.assertEqual(self.problems(source, record=False), "")
        self.assertIn("no longer needs key", self.problems(source.replace(" = ''", ""), record=True))

    def test_incompatible_changes_cannot_be_recorded(self) -> None:
        for old, new, advice in [
            ("get", "read", "Restore"),
            (", limit: int = 1", "", "Restore"),
            ("limit", "*, limit", "Restore"),
            ("def", "async def", "Restore"),
            ("-> int", "-> int | None", "Restore"),
            (" = 1", "", "optional"),
            ("= 1", "= 1, *, fast: bool", "optional"),
        ]:
            self.assertIn(advice, self.problems(RELEASED.replace(old, new), record=True))
            self.assertEqual(self.problems(RELEASED, record=False), "")
