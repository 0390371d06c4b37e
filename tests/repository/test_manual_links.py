"""Links into and within the manual lead somewhere, and the messages, files and names that it quotes exist."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.repository.documents import DOCUMENTS, blocks
from tests.repository.sources import PACKAGES, ROOT, modules, tracked_files

STATIC = PACKAGES["holdfast_cluster"] / "admin/ui/static"
SUFFIXES = (".py", ".proto", ".js", ".md", ".toml", ".yaml", ".yml", ".json", ".txt", ".tpl", ".service", "Dockerfile")
MENTION = re.compile(r"(?<![\w-])(?<!\w/)(docs/[\w/-]+\.md|deploy/README\.md)(?:#([\w-]+))?")
"""Matches a page's path from the repository's root, and its anchor."""
FIRST_GUIDES = (ROOT / "docs/ARCHITECTURE.md", ROOT / "CONTRIBUTING.md")
GUIDES_TO_THE_CODE = (*FIRST_GUIDES, *sorted((ROOT / "docs/internals").rglob("*.md")))
BLANK = "…"
"""Stands for the part of a message that varies."""


def leads_somewhere(page: Path | None, anchor: str) -> bool:
    if page is None or not page.is_file():
        return False
    prose = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = [re.sub(r"[^\w\s-]", "", each.lower()) for each in re.findall(r"^#+ (.*)", prose, re.MULTILINE)]
    return not anchor or anchor in {re.sub(r"[\s-]+", "-", heading.strip()) for heading in headings}


def test_messages_docstrings_alerts_and_deployment_files_name_sections_that_exist() -> None:
    files = [file for suffix in SUFFIXES for file in tracked_files(suffix) if "node_modules" not in file.parts]
    links = {(file, *link) for file in files for link in MENTION.findall(file.read_text(errors="replace"))}
    assert (ROOT / "deploy/prometheus/alerts.yml", "docs/operations/runbook.md", "any-trouble") in links
    assert any(file.name == "released_links.txt" for file, _, _ in links)
    broken = [f"{file}: {page}#{anchor}" for file, page, anchor in links if not leads_somewhere(ROOT / page, anchor)]
    assert not broken, "\n".join(sorted(broken))


@pytest.mark.slow
def test_the_anchors_of_links_between_pages_exist() -> None:
    pattern = re.compile(r"\]\(([^):#\s]*)#([^)\s]+)\)")
    links = {(page, path or page.name, at) for page in DOCUMENTS for path, at in pattern.findall(page.read_text())}
    assert (ROOT / "CONTRIBUTING.md", "docs/ARCHITECTURE.md", "folders") in links
    assert [(page, path, at) for page, path, at in links if not leads_somewhere(page.parent / path, at)] == []


def without_link_targets(page: Path) -> str:
    return re.sub(r"\]\([^)]*\)", "]", page.read_text())


@pytest.mark.parametrize("guide", GUIDES_TO_THE_CODE, ids=lambda guide: guide.name)
def test_the_paths_and_modules_that_a_guide_mentions_exist(guide: Path) -> None:
    """A mention need not be a link, and may leave out the first folders."""
    text = without_link_targets(guide)
    files = re.findall(r"[\w./-]+\.(?:md|py|proto|js|toml|ya?ml)\b", text)
    folders = re.findall(r"(?<![\w/])(?:tests|docs|deploy|benchmarks|sdk|proto|_handler)/[\w/-]*\w(?![\w/.-])", text)
    programs = [name.replace(".", "/") for name in re.findall(r"\btests(?:\.\w+)+", text)]
    if guide in FIRST_GUIDES:  # These show that the patterns match. Another page may have only links.
        assert files
        assert folders
    known = "\n".join(f"{path}/ {path.with_suffix('')}/" for path in tracked_files(""))
    assert [path for path in (*files, *folders, *programs) if f"/{path}/" not in known] == []


@pytest.mark.slow
def test_the_names_that_the_guides_put_in_backticks_exist() -> None:
    """Only names with an underscore or in camel case are checked, since any plain word occurs somewhere."""
    files = [*tracked_files(".py"), *tracked_files(".proto"), ROOT / "docs/reference/settings.md"]
    known = {word for file in files for word in re.findall(r"\w+", f"{file} {file.read_text()}")}
    protocol = (PACKAGES["holdfast_proto"] / "protocol.proto").read_text()
    known |= set(re.findall(r"message (\w+?)(?:Command)?Message\b", protocol))  # Frames go by these short names.
    quoted = [code for guide in GUIDES_TO_THE_CODE for code in re.findall(r"`([^`\n]+)`", without_link_targets(guide))]
    words = {word for code in quoted for word in re.findall(r"(?<![\w>])\w+(?![\w*])", code)}
    names = {word for word in words if re.search(r"_|[a-z][A-Z]", word)}
    assert "AdminServicer" in names
    assert names - known == set()


def test_the_web_ui_links_to_sections_that_exist() -> None:
    scripts = "".join(path.read_text() for path in STATIC.glob("*.js"))
    topics = re.findall(r'"([\w-]+)#?([\w-]*)"', scripts.partition("const TOPICS = {")[2].partition("}")[0])
    others = re.findall(r"""["`]manual/([\w-]+)#?([\w-]*)""", scripts)
    assert topics
    assert others
    pages = {path.stem: path for path in (ROOT / "docs").rglob("*.md")}
    assert [(name, anchor) for name, anchor in topics + others if not leads_somewhere(pages.get(name), anchor)] == []


def texts(node: ast.AST) -> Iterator[str]:
    """Yield the strings below a node, except docstrings, with `BLANK` for each value of an f-string."""
    match node:
        case ast.Expr(ast.Constant()):
            return
        case ast.Constant(str(text)):
            yield text
        case ast.JoinedStr(parts):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else BLANK for part in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from texts(child)


@pytest.mark.slow
def test_troubleshooting_quotes_messages_that_exist() -> None:
    """Each line of the page's ``text`` blocks is a part of one message."""
    messages = "\n".join(text for module in modules() for text in texts(ast.parse(module.path.read_text())))
    page = blocks(ROOT / "docs/help/troubleshooting.md")
    quotes = [line for block in page if block.language == "text" for line in block.text.splitlines()]
    assert quotes
    patterns = {quote: ".+".join(map(re.escape, quote.strip(f"{BLANK} ").split(BLANK))) for quote in quotes}
    assert [quote for quote, pattern in patterns.items() if not re.search(pattern, messages)] == []
