"""What the browser tests share: the cluster that mod.rs has started, and pages that are watched for errors."""

import contextlib
import json
import sys
import time
import urllib.error
import urllib.parse
import urllib.request

from playwright.sync_api import Error, expect, sync_playwright

# Tests wait for conditions. The timeout only ends one that has failed.
TIMEOUT_MS = 90_000
# On a busy host, Chromium sometimes hangs during startup, and an election can outlast a request.
ATTEMPTS = 3

_setup = json.loads(sys.argv[1])
DIR = _setup["dir"]
REDIS = _setup["redis"]
URLS = dict(enumerate(_setup["urls"], start=1))

expect.set_options(timeout=TIMEOUT_MS)


def _ask(*request):
    print(json.dumps([str(word) for word in request]), flush=True)
    return json.loads(sys.stdin.readline())


def flotilla(*arguments):
    """Runs the CLI as an admin, and returns its output. The test fails unless it succeeds."""
    return _ask("flotilla", *arguments)


def kill(node):
    _ask("kill", node)


def restart(node):
    _ask("restart", node)


def put(key, value):
    """Stores any bytes through the HTTP API of an open cluster."""
    url = f"{URLS[1]}/v1/kv/{urllib.parse.quote(key, safe='')}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for attempt in range(1, ATTEMPTS + 1):
        try:
            return opener.open(urllib.request.Request(url, value, method="PUT")).close()
        except urllib.error.HTTPError as error:
            if error.code not in (503, 504) or attempt == ATTEMPTS:
                raise


def wait_until(page, description, condition):
    deadline = time.monotonic() + TIMEOUT_MS / 1000
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        page.wait_for_timeout(200)


@contextlib.contextmanager
def chromium():
    with sync_playwright() as playwright:
        for attempt in range(1, ATTEMPTS + 1):
            try:
                browser = playwright.chromium.launch(executable_path=_setup["chromium"], timeout=TIMEOUT_MS)
                break
            except Error:
                if attempt == ATTEMPTS:
                    raise
        with contextlib.closing(browser):
            yield browser


@contextlib.contextmanager
def dashboard(browser, **options):
    """Opens the dashboard of node 1. Fails if it throws, violates its security policy or calls another host."""
    context = browser.new_context(ignore_https_errors=True, reduced_motion="reduce", **options)
    context.set_default_timeout(TIMEOUT_MS)
    page = context.new_page()
    errors, urls = [], []
    page.on("pageerror", lambda error: errors.append(error.stack or error.message))
    # The console also reports every response with an error status, and the tests cause those on purpose.
    page.on("console", lambda line: "Failed to load resource" in line.text or errors.append(line.text))
    page.on("request", lambda request: urls.append(request.url))
    try:
        page.goto(URLS[1])
        yield page
    except Exception:
        print(f"The page's errors: {errors}\nIts text:\n{page.inner_text('body')[:4000]}", file=sys.stderr)
        raise
    assert errors == [], errors
    assert f"{URLS[1]}/api/overview" in urls, urls
    external = [url for url in urls if not url.removeprefix("blob:").startswith(f"{URLS[1]}/")]
    assert external == [], external
    context.close()


def button(scope, name):
    return scope.get_by_role("button", name=name, exact=True)


def go_to(page, name):
    page.get_by_role("navigation").get_by_role("link", name=name).click()


def row(page, table, name):
    """Returns the row of the table of "nodes" or "groups" whose first cell is `name`."""
    return page.locator(f"#{table} tr", has=page.locator(f'strong:text-is("{name}")'))


def total(page, label):
    return page.locator(".totals div", has=page.get_by_text(label, exact=True)).locator("dd")


def shards_of(page, gid):
    return page.get_by_role("listbox").get_by_role("group", name=f"Group {gid}", exact=True).get_by_role("option")


def confirm(page, verb):
    """Confirms the open dialog, and waits until its action has succeeded."""
    dialog = page.locator("dialog")
    button(dialog, verb).click()
    wait_until(page, f"{verb} ends", lambda: dialog.is_hidden() or dialog.get_by_role("alert").is_visible())
    assert dialog.is_hidden(), dialog.inner_text()
