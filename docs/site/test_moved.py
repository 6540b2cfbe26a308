"""Checks the forwarding pages. The strict build of the site checks their links."""

import unittest

from moved import SITE, forwarding_pages


class ForwardingPages(unittest.TestCase):
    def test_a_section_keeps_its_anchor_wherever_it_went(self) -> None:
        page = forwarding_pages()["backup.md"]
        self.assertIn("## Incremental backups\n\nSee [Backup](operate/backup.md#incremental-backups).", page)
        self.assertIn("## More shards\n\nSee [Scale a cluster](operate/scale.md#more-shards).", page)

    def test_no_row_of_the_table_is_ignored(self) -> None:
        pages = forwarding_pages()
        for row in (SITE / "moved.md").read_text().split("|---|---|---|\n")[1].splitlines():
            name, section, link = (cell.strip() for cell in row.strip("|").split("|"))
            self.assertIn(f"{section}\n\nSee " if section else "has moved to", pages[name])
            self.assertIn(link.replace("(../", "("), pages[name])
            self.assertFalse((SITE.parent / name).exists(), f"{name} would hide a page")
