"""Checks the page itself: hostile data, other sites, the keyboard, themes, a narrow screen and a large cluster."""

import pathlib

import editing
import harness
import redis
from harness import URLS, button, chromium, dashboard, expect, flotilla, go_to, put, row, shards_of, total

MARKUP = "\"'><img id=injected src=//example.invalid/x onerror=alert(1)><script>alert(1)</script>"


def open_key(page, shown_as):
    button(page.locator(".key-list"), shown_as).click()
    expect(page.locator("#value .key-name")).to_have_text(shown_as)
    return page.locator("#value pre")


def keys_and_values_are_only_text(page):
    put(MARKUP, MARKUP.encode())
    put(b"binary\xff/../?#", b"\xfe<b>")
    put("reversed\u202etxt.exe", b"bell\x07")
    put("large", b"x" * 100_000)
    flotilla("put", "..", "dots")
    go_to(page, "Keys")
    expect(open_key(page, MARKUP)).to_have_text(MARKUP)
    expect(page.locator("#injected")).to_have_count(0)
    expect(open_key(page, "binary\\xff/../?#")).to_have_text("0000 fe 3c 62 3e .<b>")
    expect(open_key(page, "reversed\\u{202e}txt.exe")).to_have_text("bell\\u{7}")
    expect(open_key(page, "..")).to_have_text("dots")
    expect(open_key(page, "large")).to_have_text("x" * 65_536)
    with page.expect_download() as download:
        button(page, "Download").click()
    assert pathlib.Path(download.value.path()).read_bytes() == b"x" * 100_000


def watch_shows_changes_and_keeps_the_open_value_current(page):
    put("live/a", b"first")
    page.get_by_label("Prefix or key").fill("live/")
    page.keyboard.press("Enter")
    expect(open_key(page, "live/a")).to_have_text("first")
    button(page, "Watch").click()
    expect(page.locator("#changes .card-head")).to_contain_text("Live")
    put("unwatched", b"")
    put("live/a", b"second")
    expect(page.locator("#value pre")).to_have_text("second")
    flotilla("put", "live/b", "", "--ttl", "1ms")
    changes = page.locator("#changes tbody tr")
    expect(changes.filter(has_text="live/b")).to_contain_text(["Expired", "Put"])
    expect(changes).to_have_count(3)
    button(page, "Stop watching").click()
    expect(page.locator("#changes")).to_have_count(0)


def collections_and_databases_are_shown(page):
    for database in (9, 0):
        client = redis.from_url(f"redis://{harness.REDIS}/{database}")
        client.hset("c/hash", MARKUP, database)
        client.rpush("c/list", *range(150))
        client.sadd("c/set", b"\xff")
        client.zadd("c/zset", {"ada": 1.5})
        client.xadd("c/stream", {"job": "x" * 5000}, id="1-1")
        page.get_by_label("Prefix or key").fill("c/")
        page.get_by_label("Database").select_option(str(database))
        shown = {"hash": f"{MARKUP}{database}", "set": "\\xff", "zset": "ada1.5", "stream": "1-1job: xx", "list": "99"}
        for kind, text in shown.items():
            page.locator(".key-list li", has_text=f"c/{kind}").get_by_role("button").click()
            expect(page.locator("#value tbody tr").last).to_contain_text(text)
        expect(page.locator("#value")).to_contain_text("100 of 150")


def keys_are_listed_in_pages(page):
    for number in range(101):
        put(f"a+b/{number:03}", b"")
    page.get_by_label("Prefix or key").fill("a+b/")
    page.keyboard.press("Enter")
    expect(page.locator(".key-list li").last).to_have_text("a+b/099")
    button(page, "Next").click()
    expect(page.locator(".key-list li")).to_have_text(["a+b/100"])
    button(page, "Previous").click()
    expect(page.locator(".key-list li")).to_have_count(100)
    go_to(page, "Overview")


def keyboard_moves_a_shard_and_keeps_the_focus(page):
    shard_map = page.get_by_role("listbox")
    for _ in range(30):
        page.keyboard.press("Tab")
        if shard_map.evaluate("map => map === document.activeElement"):
            break
    second = shards_of(page, 1).nth(1).get_attribute("id")
    page.keyboard.press("Home")
    page.keyboard.press("ArrowRight")
    expect(shard_map).to_have_attribute("aria-activedescendant", second)
    page.keyboard.press("Enter")
    expect(page.get_by_label("Target group")).to_be_focused()
    for key in ("Tab", "Tab", "Enter"):
        page.keyboard.press(key)
    expect(shards_of(page, 2).and_(page.locator(f"#{second}"))).to_have_attribute("aria-selected", "true")
    expect(shard_map).to_be_focused()


def theme_follows_the_system_until_the_user_chooses(page):
    def background():
        return page.evaluate("getComputedStyle(document.body).backgroundColor")

    light = background()
    page.emulate_media(color_scheme="dark")
    assert background() != light
    button(page, "Switch between light and dark").click()
    page.reload()
    assert background() == light


def narrow_screen_needs_no_horizontal_scrolling(page):
    page.set_viewport_size({"width": 360, "height": 740})
    for name, content in [("Keys", ".key-list"), ("Events", "td"), ("Backups", ".empty"), ("Overview", ".map")]:
        go_to(page, name)
        expect(page.locator(content).first).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") <= 360, name
    page.set_viewport_size({"width": 768, "height": 1024})
    expect(page.locator("#nodes").get_by_role("columnheader", name="CPU")).to_be_visible()
    page.set_viewport_size({"width": 1280, "height": 720})


def only_a_problem_that_needs_attention_is_an_alarm(page):
    # A single node has an advisory warning.
    expect(page.locator('.problems li[data-kind="no_redundancy"] .badge')).to_have_text("Advisory")
    expect(page.locator("#state")).to_have_text("Healthy")
    overview = page.request.get(f"{URLS[1]}/api/overview").json()
    overview["groups"][1].update(has_quorum=False, electing=True, leader=None)
    overview["problems"][0].update(kind="electing", advisory=False, in_progress=True, groups=[1])
    page.route("**/api/overview", lambda route: route.fulfill(json=overview))
    expect(page.locator("#state")).to_have_text("In progress")
    expect(row(page, "groups", "Group 1").locator(".badge")).to_have_text("Electing")
    expect(page.locator("#health .critical")).to_have_count(0)
    page.unroute("**/api/overview")


def large_cluster_with_hostile_messages(page):
    """Enlarges a real reply, and adds the phases of a move that pass too quickly to be seen in a test."""
    overview = page.request.get(f"{URLS[1]}/api/overview").json()
    node, group, shard = overview["nodes"][0], overview["groups"][1], overview["shards"][0]
    move = {"from": 1, "to": 2, "percent": 99, "bytes_done": 99, "bytes_remaining": 1, "last_error": MARKUP}
    busy_key = {"key": MARKUP, "database": 2, "percent": 60}
    overview.update(
        nodes=[{**node, "node": n, "zone": MARKUP, "reachable": n != 77} for n in range(1, 101)],
        groups=[{**group, "gid": gid} for gid in range(129)],
        shards=[{**shard, "shard": n, "owner": n % 128 + 1} for n in range(4096)],
        moves=[
            {**move, "shard": 0, "source_phase": "Sealed", "target_phase": "Pulling"},
            {**move, "shard": 1, "source_phase": "Sealed", "target_phase": "GCing"},
        ],
        hot_shards=[{"shard": 4095, "traffic_percent": 80, "busy_keys": [busy_key]}],
        scheduler={
            "shard_balancing": MARKUP,
            "shard_balancing_is_manual": True,
            "replica_changes": [{"gid": 3, "cause": "space", "adding": 4, "removing": [2]}],
            "balancing": "node 2 will lead group 1",
        },
        problems=[{"kind": MARKUP, "severity": "warning", "message": MARKUP, "next_step": f"`{MARKUP}`"}],
        events=[{"at_ms": 0, "node": 1, "level": "WARN", "event": MARKUP, "message": MARKUP}],
    )
    page.route("**/api/overview", lambda route: route.fulfill(json=overview))
    expect(page.locator(".map [role=option]")).to_have_count(4096)
    expect(page.locator(".move [aria-current=step]")).to_have_text(["Handoff", "Cleanup"])
    expect(page.locator(".problems code")).to_have_text(MARKUP)
    reasons = [
        f"Suggestion{MARKUP}.",
        "ReplicasGroup 3 moves a replica from node 2 to node 4, because node 2 is short of disk space.",
        "NextNode 2 will lead group 1.",
    ]
    expect(page.locator("#scheduler li")).to_have_text(reasons)
    expect(page.locator("#nodes tbody tr").first).to_contain_text("Node 77")
    page.locator("#shards input").fill("4095")
    expect(page.locator("#selection")).to_contain_text("Shard 4095Group128")
    expect(page.locator(".map .hot")).to_have_accessible_name("Shard 4095, overloads its group")
    expect(page.locator(".busy-keys span")).to_have_text(f"{MARKUP} 60% (database 2)")
    expect(page.locator("#injected")).to_have_count(0)
    page.locator("#groups input").fill("group 128")
    expect(page.locator("#groups tbody tr")).to_have_count(1)

    # A row keeps the focus when an update moves it.
    drain = row(page, "nodes", "Node 90").locator("button")
    drain.focus()
    overview["nodes"][89]["reachable"] = False
    expect(total(page, "Nodes up")).to_have_text("98 of 100")
    expect(drain).to_be_focused()


def browser_enforces_the_security_policy(browser):
    """Tries what an injected script and another site would. These cause errors, so they get their own page."""
    page = browser.new_page()
    page.goto(URLS[1])
    inject = """() => {
        try { document.body.append(Object.assign(document.createElement("script"), { text: "window.ran = true" })); }
        finally { return window.ran === true; }
    }"""
    assert not page.evaluate(inject), "the dashboard ran an inline script"
    append = "url => fetch(url, { method: 'POST', mode: 'no-cors', body: '!' }).catch(() => {})"
    page.evaluate(append, f"{URLS[1]}/v1/append/visits")

    # Under another name, the same node is another site. Its health check has no security policy.
    page.goto(f"{URLS[1].replace('127.0.0.1', 'localhost')}/healthz")
    assert page.evaluate(inject), "the injection does not even work without a policy"
    page.evaluate(append, f"{URLS[1]}/v1/append/visits")
    assert flotilla("get", "visits").strip() == "!", "exactly the dashboard's own request must take effect"


with chromium() as browser:
    with dashboard(browser) as page:
        keys_and_values_are_only_text(page)
        watch_shows_changes_and_keeps_the_open_value_current(page)
        collections_and_databases_are_shown(page)
        editing.run(page)
        keys_are_listed_in_pages(page)
        keyboard_moves_a_shard_and_keeps_the_focus(page)
        theme_follows_the_system_until_the_user_chooses(page)
        narrow_screen_needs_no_horizontal_scrolling(page)
        only_a_problem_that_needs_attention_is_an_alarm(page)
        large_cluster_with_hostile_messages(page)
    browser_enforces_the_security_policy(browser)
