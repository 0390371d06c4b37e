"""The built site has an llms.txt that leads to the whole manual, and its search finds the right pages."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.repository.sources import ROOT
from tests.tools import tool

DOCS = ROOT / "docs"
LINK = re.compile(r"- \[[^\]]+\]\((\S+\.md)\)(?:: .+)?")
RUN_WORKER = """
const [worker, index, ...queries] = process.argv.slice(1);
let listener, reply;
const scope = { addEventListener: (_, added) => (listener = added), postMessage: message => (reply = message) };
vm.runInNewContext(fs.readFileSync(worker, "utf8"), scope);
const ask = (type, data) => (listener({ data: { type, data } }), reply.data);
ask(0, JSON.parse(fs.readFileSync(index)));
console.log(JSON.stringify(Object.fromEntries(queries.map(query => [query, ask(2, query).items]))));
"""


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The build is strict, so a broken link or anchor fails it."""
    site = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(site)]
    subprocess.run(command, cwd=ROOT, check=True, timeout=300)
    return site


def test_llms_txt_lists_every_page(built: Path) -> None:
    head, *sections = (built / "llms.txt").read_text().split("\n## ")
    assert head.startswith("# Holdfast\n\n> ")
    assert sections[-1].startswith("Optional\n")
    links = [LINK.fullmatch(line) for section in sections for line in section.splitlines()[2:]]
    assert all(links)
    assert {link[1] for link in links if link} >= {path.relative_to(DOCS).as_posix() for path in DOCS.rglob("*.md")}


def test_the_links_of_llms_txt_and_of_its_pages_lead_to_markdown(built: Path) -> None:
    for file in (built / "llms.txt", *(built / path.relative_to(DOCS) for path in DOCS.rglob("*.md"))):
        text = file.read_text()
        assert text.startswith("# "), file
        assert "\n<!-- doc:" not in text, file
        targets = re.findall(r"\]\(([^):#\s]+\.md)[#)]", text)
        assert [target for target in targets if not (file.parent / target).is_file()] == [], file


def article_of(page: Path) -> str:
    return page.read_text().partition("<article")[2].partition("</article>")[0]


def test_the_links_of_the_built_pages_lead_to_files(built: Path) -> None:
    """Even a strict build accepts a link to a file that `exclude_docs` leaves out."""
    pattern = re.compile(r'<a href="([^":#]+)["#]')
    links = {(page, target) for page in built.rglob("*.html") for target in pattern.findall(article_of(page))}
    assert (built / "ARCHITECTURE.html", "source/CONTRIBUTING.md.html") in links
    assert [(page, target) for page, target in links if not (page.parent / target).is_file()] == []


def test_a_numbered_list_goes_on_after_an_item_with_code(built: Path) -> None:
    recipe = article_of(built / "internals/recipes.html").partition('id="add-a-context-operation"')[2]
    (items,) = re.findall(r"<ol>.*?</ol>", recipe.partition("<h2")[0], re.DOTALL)
    assert "<li>" in items.partition("</pre>")[2]


def test_the_search_ranks_topics_above_the_reference_and_the_internals(built: Path) -> None:
    entries = json.loads((built / "search/search_index.json").read_text())["docs"]
    weights = {entry["location"].partition(".html")[0]: entry["boost"] for entry in entries}
    assert weights["handlers/steps"] > weights["reference/sql"] > weights["reference/api"] > weights["ARCHITECTURE"]


@pytest.mark.needs("node")
def test_the_search_finds_the_page_that_answers_a_query(built: Path) -> None:
    answers = {
        "how do I mock activities": "handlers/testing",
        "backfilling": "handlers/schedules",
        "actors": "handlers/objects",
        "debou": "handlers/limits",
        "auth": "operations/security",
        "ctx.patched": "handlers/versions",
        "ContinueAsNew": "handlers/workflows",
        "a context was used outside of its handler": "help/troubleshooting",
    }
    sections = {
        "call a workflow from inside an activity": "help/troubleshooting.html#nested-steps",
        "pagerduty notification when workflow fails": "operations/monitoring.html#email-or-pagerduty",
        "child workflow parent close policy": "handlers/calls.html#child-workflows",
        "how big should a step be": "handlers/steps.html#what-can-go-wrong",
        "set a timeout for a scheduled run": "handlers/schedules.html#what-can-go-wrong",
    }
    markup = "<script> &lt; &gt; div constructor"
    (worker,) = re.findall(r'"search": "([^"]+)"', (built / "index.html").read_text())
    queries = [*answers, *sections, markup, "call", ""]
    command = [tool("node"), "-e", RUN_WORKER, worker, "search/search_index.json", *queries]
    results = json.loads(subprocess.check_output(command, cwd=built, timeout=120))

    for query, answer in answers.items():
        assert f"{answer}.html" in [item["location"] for page in results[query][:2] for item in page], query
    for query, section in sections.items():
        assert any(page[0]["location"].startswith(section) for page in results[query][:3]), query
    assert results[""] == []
    highlighted = {word for page in results["call"] for item in page for word in item["terms"]}
    assert "calls" in highlighted
    assert "callback" not in highlighted
    shown = "".join(item["title"] + item["text"] for page in results[markup] for item in page)
    assert set(re.findall(r"&?<[^>]*>", shown)) == {"<p>", "</p>", "<mark>", "</mark>"}
