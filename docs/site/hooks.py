"""MkDocs hooks that build the site from Markdown that is written for a code host.

README.md becomes the home page. A file or folder outside docs/ that a page links to becomes a page under source/, so
that the site is complete without the repository. A link to a path that does not exist is left as it is, and MkDocs
reports it.
"""

from __future__ import annotations

import posixpath
import re
from importlib import resources
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
LOGO = ROOT / "cluster/holdfast_cluster/admin/ui/static/logo.svg"

# Matches code as well, so that text in code that looks like a link is skipped.
_CODE_OR_LINK = re.compile(r"^```.*?^```|`[^`\n]*`|\]\((?P<path>[^):#\s]+)(?=[#)])", re.MULTILINE | re.DOTALL)
_CODE_OR_NUMBERED_ITEM = re.compile(r"^```(?s:.*?)^```|(?P<item>^\d\. .*(?:\n+   .*)+)", re.MULTILINE)
_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"
SEARCH_WEIGHTS = {
    "handlers/": 1.15,
    "help/troubleshooting.md": 1.15,
    "reference/api.md": 0.6,
    "reference/commands.md": 0.6,
    "reference/upgrading-older.md": 0.5,
    "reference/": 0.85,
    "operations/upgrading.md": 0.7,
    "internals/": 0.5,
    "ARCHITECTURE.md": 0.5,
    "source/CHANGELOG": 0.5,
    "source/CONTRIBUTING": 0.5,
    "source/": 0.85,
}
"""The factor for a page's search score, by the first prefix that fits. Other pages have 1."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages for paths outside docs/, and point all links at the pages of the site."""
    pending = [ROOT / "README.md", *(DOCS / page.src_uri for page in files.documentation_pages())]
    seen = set(pending)
    while pending:
        path = pending.pop()
        text, targets = _rewrite_links(path)
        if page := files.get_file_from_path(_site_path(path)):
            page.content_string = text
        else:
            files.append(File.generated(config, _site_path(path), content=text))
        new = {target for target in targets - seen if not _is_in_manual(target)}
        seen |= new
        pending += sorted(new)
    files.append(File.generated(config, "site/logo.svg", abs_src_path=str(LOGO)))
    _replace_search_worker(files)
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Adapt the Markdown that MkDocs reads differently from a code host."""
    return _indent_list_items(_unescape_bars(markdown))


def _indent_list_items(markdown: str) -> str:
    """Give a numbered item with several paragraphs the four spaces and the final blank line that MkDocs needs."""

    def indent(match: re.Match[str]) -> str:
        return match[0].replace("\n   ", "\n    ") + "\n" if match["item"] and "\n\n" in match[0] else match[0]

    return _CODE_OR_NUMBERED_ITEM.sub(indent, markdown)


def _unescape_bars(markdown: str) -> str:
    """Unescape vertical bars in the code of table cells: code hosts need the backslash, and MkDocs would show it."""

    def unescape(row: re.Match[str]) -> str:
        return re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0])

    return re.sub(r"^\|.*", unescape, markdown, flags=re.MULTILINE)


def on_page_content(html: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Give the page its weight in the search. Front matter could do that too, but a code host would show it.

    A page in downloads/ also gets a link to its Markdown, which llms.py writes beside the HTML.
    """
    weight = next((weight for prefix, weight in SEARCH_WEIGHTS.items() if page.file.src_uri.startswith(prefix)), 1)
    page.meta.setdefault("search", {})["boost"] = weight
    if page.file.src_uri.startswith("downloads/"):
        name = posixpath.basename(page.file.src_uri)
        return html.replace("</h1>", f'</h1>\n<p><a href="{name}" download>Download {name}</a></p>', 1)
    return html


def _replace_search_worker(files: Files) -> None:
    """The theme has no setting for its worker, and a file in `custom_dir` would need the hash in the worker's name."""
    (worker,) = (file for file in files if Path(file.src_uri).match("assets/javascripts/workers/search.*.js"))
    lunr = resources.files("mkdocs.contrib.search") / "templates/search/lunr.js"
    worker.content_bytes = lunr.read_bytes() + (DOCS / "site/search.js").read_bytes()


def _is_in_manual(path: Path) -> bool:
    """Return whether MkDocs publishes the path itself. It leaves out the site's own code."""
    return DOCS in path.parents and DOCS / "site" not in path.parents


def _site_path(path: Path) -> str:
    if path == ROOT / "README.md":
        return "index.md"
    if _is_in_manual(path):
        return path.relative_to(DOCS).as_posix()
    # MkDocs ignores names that start with a dot, such as .ci.
    return "source/" + "/".join(part.lstrip(".") for part in path.relative_to(ROOT).parts) + ".md"


def _rewrite_links(path: Path) -> tuple[str, set[Path]]:
    """Return the Markdown for a path with links that work on the site, and the paths that it links to."""
    targets: set[Path] = set()

    def rewrite(match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = ((path if path.is_dir() else path.parent) / match["path"]).resolve()
        if not target.exists() or ROOT not in target.parents:
            return match[0]
        targets.add(target)
        return "](" + posixpath.relpath(_site_path(target), posixpath.dirname(_site_path(path)) or ".")

    return _CODE_OR_LINK.sub(rewrite, _markdown(path)), targets


def _markdown(path: Path) -> str:
    if path.suffix == ".md":
        return path.read_text()
    title = f"# `{path.relative_to(ROOT)}`\n"
    if path.is_file():
        return f"{_NOT_SEARCHED}{title}\n``````{path.suffix[1:]}\n{path.read_text()}\n``````\n"
    names = sorted(child.name for child in path.iterdir() if not child.name.startswith((".", "__", "node_modules")))
    if "README.md" not in names:
        return _NOT_SEARCHED + title + "".join(f"\n* `{name}`" for name in names)
    # A folder with a README is an example or a set of deployment files, whose readers need the files themselves.
    listing = "".join(f"\n* [`{name}`]({name})" for name in names if name != "README.md")
    return f"{(path / 'README.md').read_text()}\n## Files\n{listing}\n"
