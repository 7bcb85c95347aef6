#!/usr/bin/env python3
"""Tests the manual's site in Chromium: search, navigation, anchors and layout, at desktop and phone width.

Usage: built_site.py SITE [SCREENSHOTS]

SITE is the output of deploy/manual, and SCREENSHOTS a directory for pictures. It needs Playwright, and chromium in PATH.
`.ci/run manual` installs them, runs this test, and checks the links with lychee.
"""

import functools
import http.server
import re
import shutil
import sys
import threading
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

DESKTOP, PHONE = {"width": 1280, "height": 900}, {"width": 360, "height": 740}
TIMEOUT_MS = 120_000
# A query, and the end of the path of a page that it must find.
SEARCHES = {
    "wordpress": "recipes/wordpress.html",
    "ttl_override": "reference/sites.html",
    "sso": "recipes/sign-on.html",
    "not cached": "troubleshooting.html",
}
# Code blocks and tables scroll by themselves. Anything else that is too wide makes one of these elements scroll.
OVERFLOW = """() => Math.max(...['html', '.content', 'main'].map(selector => {
    const element = document.querySelector(selector);
    return element.scrollWidth - element.clientWidth;
}))"""
# Shows a page's content in the open page. Loading each page would take a minute more, and they all have one template.
SHOW = """async ([html, url]) => {
    const main = new DOMParser().parseFromString(html, 'text/html').querySelector('main');
    main.querySelectorAll('code').forEach(code => code.classList.add('hljs'));
    main.querySelectorAll('[src]').forEach(element => element.src = new URL(element.getAttribute('src'), url));
    document.querySelector('main').replaceWith(main);
    await Promise.all([...main.querySelectorAll('img')].map(image => image.decode()));
    await document.fonts.ready;
}"""
HEADINGS = "() => [...document.querySelectorAll('main :is(h1, h2, h3, h4)')].map(heading => [heading.id, heading.textContent])"


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


def main():
    site = Path(sys.argv[1]).resolve()
    # Below a path, as a forge serves it.
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(QuietHandler, directory=site.parent))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    served = f"http://127.0.0.1:{server.server_port}/{site.name}"
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"),
                                             args=["--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"])
        for name, viewport, base in (("desktop", DESKTOP, served), ("phone", PHONE, site.as_uri())):
            page = browser.new_page(viewport=viewport)
            page.set_default_timeout(TIMEOUT_MS)
            problems = watch(page, base)
            navigation(page, base, name)
            search(page, base, name)
            problems.extend(every_page(page, base, site))
            page.close()
            if problems:
                sys.exit("\n".join(f"{name}: {problem}" for problem in problems))
            print(f"{name}: the site works from {base.split(':')[0]}://")


def watch(page, base):
    """Returns a list that collects script errors, missing files, and requests for anything outside the site."""
    problems = []

    def on_request(request):
        if not request.url.startswith((f"{base}/", "data:")):
            problems.append(f"{page.url} requests {request.url}")

    def on_response(response):
        if response.status >= 400:
            problems.append(f"{response.url} is missing")

    page.on("request", on_request)
    page.on("response", on_response)
    page.on("pageerror", lambda error: problems.append(f"{page.url}: {error}"))
    return problems


def navigation(page, base, name):
    page.goto(f"{base}/index.html")
    screenshot(page, f"{name}-start")
    if name == "phone":
        page.click("#mdbook-sidebar-toggle")
    sidebar = page.locator("#mdbook-sidebar")
    expect(sidebar.locator(".part-title")).to_have_text(["Getting started", "Guides", "Reference", "Design"])
    screenshot(page, f"{name}-navigation")
    sidebar.get_by_role("link", name="Installation", exact=True).click()
    page.wait_for_url(f"{base}/install.html")
    assert page.evaluate(OVERFLOW) <= 0, f"{name}: install.html is too wide"
    screenshot(page, f"{name}-page")


def search(page, base, name):
    for query, path in SEARCHES.items():
        page.goto(f"{base}/recipes/index.html")
        page.click("#mdbook-search-toggle")
        # The index loads on first use.
        page.wait_for_selector("#mdbook-searchbar-outer:not(.searching)")
        page.fill("#mdbook-searchbar", query)
        page.press("#mdbook-searchbar", "End")  # the search starts when a key is released
        expect(page.locator("#mdbook-searchresults-header")).to_contain_text(f"'{query}'")
        assert page.evaluate(OVERFLOW) <= 0, f"{name}: the results for {query} are too wide"
        screenshot(page, f"{name}-search")
        page.locator(f'#mdbook-searchresults a[href^="../{path}"]').first.click()
        page.wait_for_url(f"{base}/{path}*")
        expect(page.locator("main mark").first).to_be_visible()


def every_page(page, base, site):
    """Yields the pages that are too wide, and the headings whose anchor differs from that on a forge."""
    page.goto(f"{base}/index.html")
    for file in sorted(site.rglob("*.html")):
        path = file.relative_to(site)
        if path.name in ("404.html", "toc.html"):
            continue
        page.evaluate(SHOW, [file.read_text(), f"{base}/{path}"])
        if (overflow := page.evaluate(OVERFLOW)) > 0:
            yield f"{path} is {overflow} px too wide"
        for anchor, heading in page.evaluate(HEADINGS):
            expected = re.sub(r"[^\w -]", "", heading.strip().lower()).replace(" ", "-")
            if not re.fullmatch(re.escape(expected) + r"(-\d+)?", anchor):
                yield f"{path}: the anchor of {heading!r} is {anchor}, not {expected}"


def screenshot(page, name):
    if sys.argv[2:]:
        page.screenshot(path=Path(sys.argv[2], f"{name}.png"), animations="disabled")


if __name__ == "__main__":
    main()
