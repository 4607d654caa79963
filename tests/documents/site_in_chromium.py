"""The site that Sphinx builds, in a real browser: `nox -s browser`."""

import re
import shutil
import subprocess
import sys
from functools import cache
from html import unescape
from urllib.parse import unquote

import pytest
from playwright.sync_api import sync_playwright

from tests.support.pages import MANUAL, ROOT

COUNT_CLIPPED = "blocks => blocks.filter(block => block.scrollWidth > block.clientWidth + 1).length"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, "-m", "sphinx", "--quiet", "--fail-on-warning", ROOT / "docs", folder], check=True)
    return folder


@pytest.fixture(scope="module")
def page():
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        yield browser.new_page()
        browser.close()


def visit(page, file, width=1280):
    page.set_viewport_size({"width": width, "height": 800})
    page.goto(file.as_uri())


@pytest.mark.parametrize("width", [390, 1280])
def test_no_code_block_is_clipped(site, page, width):
    files = sorted(site.rglob("*.html"))
    assert len(files) > len(MANUAL)
    for file in files:
        visit(page, file, width)
        assert page.locator("article pre").evaluate_all(COUNT_CLIPPED) == 0, file
        assert page.evaluate("document.documentElement.scrollWidth") <= width, file


@pytest.mark.parametrize("width", [1280, 1440, 1920])
def test_a_line_of_120_columns_fits_on_a_desktop(site, page, width):
    visit(page, site / "guides/dead-letters.html", width)
    measure = "(block, text) => { block.textContent = text; return block.clientHeight; }"
    block = page.locator("article pre").first
    assert block.evaluate(measure, "x" * 120) == block.evaluate(measure, "x")


def test_a_link_to_the_benchmarks_leads_to_their_section_with_its_tables(site, page):
    visit(page, site / "guides/read-models.html")
    page.locator("article a[href*='benchmarks'][href$='#read-models']").first.click()
    page.wait_for_url("**/benchmarks.html#read-models")
    assert page.locator(":target table").count() > 0
    page.wait_for_function("[...document.querySelectorAll('article img')].some(image => image.naturalWidth > 0)")


def test_the_index_shows_each_guarantee_of_the_readme(site, page):
    section = (ROOT / "README.md").read_text("utf-8").partition("\n## Guarantees\n")[2].partition("\n## ")[0]
    guarantees = re.findall(r"^- (\S+ \S+)", section, re.MULTILINE)
    assert guarantees
    visit(page, site / "index.html")
    assert [" ".join(item.split()[:2]) for item in page.locator("#guarantees li").all_inner_texts()] == guarantees


@pytest.mark.parametrize("width", [1100, 1300, 1366, 1440, 1920])
@pytest.mark.parametrize(
    ("file", "section"), [("guides/web-services", "deploy"), ("reference/api/listeners-api", "handlers")]
)
def test_a_long_page_shows_one_list_of_its_sections(site, page, width, file, section):
    visit(page, site / f"{file}.html", width)
    links = page.locator(f"aside a[href='#{section}']:visible").all()
    boxes = [link.bounding_box() for link in links]
    assert sum(box["x"] >= 0 and box["x"] + box["width"] <= width for box in boxes) == 1
    assert page.evaluate("document.documentElement.scrollWidth") <= width


def test_the_sidebar_opens_only_the_group_of_the_page_and_leads_to_the_others(site, page):
    visit(page, site / "guides/sqlalchemy.html")
    assert page.locator(".sidebar-tree details[open] > summary").all_text_contents() == ["Build read models"]
    assert page.locator(".sidebar-tree .toctree-l1:visible").count() < 15
    page.locator(".sidebar-tree summary", has_text="Reference").click()
    page.locator(".sidebar-tree").get_by_role("link", name="API reference").click()
    page.locator(".sidebar-tree").get_by_role("link", name="trio_extreme.aio").click()
    page.wait_for_url("**/api/aio-api.html")


def test_each_link_leads_to_a_page_and_a_heading_of_the_site(site):
    read = cache(lambda file: file.read_text("utf-8"))
    for file in site.rglob("*.html"):
        article = read(file).partition("<article")[2].partition("</article>")[0]
        for target, anchor in re.findall(r'<a [^>]*href="(?!https?:)([^"#]*)#?([^"]*)"', article):
            linked = (file.parent / unquote(target)).resolve() if target else file
            assert linked.exists(), (file, target)
            assert not anchor or f'id="{unescape(anchor)}"' in read(linked), (file, target, anchor)
