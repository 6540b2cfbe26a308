"""Adapts the manual, which is written for reading in the repository, to MkDocs.

The navigation follows the lists of the index. A file outside docs/ that a page links to becomes part of the
site, below repository/. The site also gets the forwarding pages of moved.py.
"""

import posixpath
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from moved import FENCED, forwarding_pages

DOCS = Path(__file__).resolve().parent.parent
ROOT = DOCS.parent
OUTSIDE = "repository"
LINK = re.compile(r"\[([^\]]*)\]\(([^):#\s]+)(#[^)\s]*)?\)")


def on_config(config: MkDocsConfig) -> None:
    nav: list[Any] = [{"Home": "README.md"}]
    for part in (DOCS / "README.md").read_text().split("\n## ")[1:]:
        title, _, text = part.partition("\n")
        nav.append({title: [_entry(item) for item in text.split("\n- ")[1:]]})
    config.nav = nav


def _entry(item: str) -> dict[str, Any]:
    """Returns the navigation for one item of the index, with its nested items."""
    links = [(title, _uri(_target(DOCS / "README.md", path))) for title, path, _ in LINK.findall(item)]
    pages: list[Any] = [{title: uri} for title, uri in links]
    if not item.startswith("["):
        return {item.partition(":")[0]: pages}
    title, uri = links[0]
    if len(links) == 1 and posixpath.basename(uri) == "README.md":
        siblings = sorted(set((DOCS / uri).parent.glob("*.md")) - {DOCS / uri})
        pages += [{it.stem: _uri(it)} for it in siblings]
    return {title: pages} if len(pages) > 1 else pages[0]


def on_files(files: Files, config: MkDocsConfig) -> None:
    unread = [DOCS / it.src_uri for it in files.documentation_pages()]
    while unread:
        page = unread.pop()
        for _, path, _ in LINK.findall(FENCED.sub("", page.read_text())):
            target = _target(page, path)
            if target.is_file() and _uri(target) not in files.src_uris:
                files.append(File.generated(config, _uri(target), abs_src_path=str(target)))
                unread += [target] if target.suffix == ".md" else []
    for name, text in forwarding_pages().items():
        files.append(File.generated(config, name, content="---\nsearch: { exclude: true }\n---\n" + text))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    source = Path(page.file.abs_src_path or DOCS / page.file.src_uri)

    def relink(link: re.Match[str]) -> str:
        target = _target(source, link[2])
        if target.is_dir():
            return link[1]
        path = posixpath.relpath(_uri(target), posixpath.dirname(page.file.src_uri) or ".")
        return f"[{link[1]}]({path}{link[3] or ''})"

    return _outside_code(markdown, lambda text: LINK.sub(relink, text))


def _outside_code(markdown: str, change: Callable[[str], str]) -> str:
    return "".join(it if index % 2 else change(it) for index, it in enumerate(FENCED.split(markdown)))


def _target(page: Path, path: str) -> Path:
    target = (page.parent / path).resolve()
    return target / "README.md" if (target / "README.md").is_file() else target


def _uri(file: Path) -> str:
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS).as_posix()
    # Web servers hide names that begin with a dot.
    return posixpath.join(OUTSIDE, *(it.lstrip(".") for it in file.relative_to(ROOT).parts))
