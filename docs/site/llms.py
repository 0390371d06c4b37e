"""An MkDocs hook that writes the manual for coding assistants: llms.txt, and each page as Markdown beside its HTML.

llms.txt has the format of llmstxt.org: a title, a summary, and sections that list links. Its links are relative unless
`site_url` is set.
"""

from __future__ import annotations

import html
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.nav import Navigation, Section
from mkdocs.structure.pages import Page
from mkdocs.utils import write_file
from mkdocs.utils.templates import TemplateContext

RULES = "downloads/assistants.md"
HEADINGS = {"Optional: Internals": "Optional"}
"""In this format, an assistant that is short of context skips the section "Optional"."""
TOPICS_MAX = 20
"""A link's note lists so many of its page's headings."""
_TEST_MARK = re.compile(r"^<!-- doc: .*-->\n", re.MULTILINE)


def on_page_context(context: TemplateContext, page: Page, config: MkDocsConfig, nav: Navigation) -> None:
    """This event is the first that has both the navigation and the titles of all pages."""
    write_file(_TEST_MARK.sub("", page.markdown or "").encode(), str(Path(config.site_dir, page.file.src_uri)))
    if page.is_homepage:
        write_file(_index(nav, config).encode(), str(Path(config.site_dir, "llms.txt")))


def _index(nav: Navigation, config: MkDocsConfig) -> str:
    base = config.site_url or ""
    parts = [
        f"# {config.site_name}",
        f"> {config.site_description}",
        f"Read [the rules for coding assistants]({base}{RULES}) before you write a handler.",
        "The short path is all that most teams need. Read the other pages when a task calls for them.",
    ]
    for item in nav.items:
        pages = item.children if isinstance(item, Section) else [item]
        parts.append(f"## {HEADINGS.get(str(item.title), item.title)}")
        parts.append("\n".join(_link(page, base) for page in pages if isinstance(page, Page)))
    return "\n\n".join(parts) + "\n"


def _link(page: Page, base: str) -> str:
    topics = [html.unescape(heading.title) for title in page.toc for heading in title.children]
    note = f": {'; '.join(topics[:TOPICS_MAX])}" if topics else ""
    return f"- [{page.title}]({base}{page.file.src_uri}){note}"
