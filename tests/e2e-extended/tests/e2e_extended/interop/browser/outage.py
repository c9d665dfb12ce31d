"""Kills the nodes one by one under an open page, which is never reloaded, and restarts them."""

import re

from harness import button, chromium, dashboard, expect, flotilla, go_to, kill, put, restart, row, total


def healthy(page):
    expect(page.locator("#state")).to_have_text("Healthy")
    expect(page.locator(".problems")).to_have_count(0)
    expect(total(page, "Nodes up")).to_have_text("3 of 3")
    expect(total(page, "Shards served")).to_have_text("10 of 10")


def one_node_is_down(page):
    # Node 3 led group 1, so the new leader has never heard from it.
    expect(row(page, "groups", "Group 1").get_by_title("Node 3 has not answered this leader")).to_have_text("unknown")
    expect(row(page, "nodes", "Node 3")).to_contain_text("Unreachable")
    expect(page.locator("#state")).to_have_text("Degraded")
    expect(page.locator(".problems")).to_contain_text(re.compile("node 3", re.I))
    expect(row(page, "groups", "Group 1")).to_contain_text("Replica down")
    expect(total(page, "Shards served")).to_have_text("10 of 10")


def quorum_is_lost(page):
    expect(total(page, "Groups with quorum")).to_have_text("0 of 3")
    expect(page.locator("#state")).to_have_text("Critical")
    expect(page.locator('.problems li[data-kind="no_quorum"]')).to_have_count(1)
    expect(page.locator('.problems li[data-kind="node_unreachable"]')).to_have_count(0)
    problem = page.locator(".problems li", has_text="quorum").first
    expect(problem).to_contain_text(re.compile(r"nodes 2\D+3", re.I))
    expect(problem.locator(".since")).to_contain_text(re.compile(r"for \d"))
    expect(total(page, "Shards served")).to_have_text("0 of 10")
    expect(page.get_by_role("option", name="not served")).to_have_count(10)
    expect(row(page, "groups", "Group 1")).to_contain_text("No quorum")
    expect(row(page, "groups", "Group 1").locator("td").nth(6)).to_have_text("5")
    expect(button(page, "Drain node 3")).to_have_attribute("aria-disabled", "true")
    go_to(page, "Events")
    expect(page.locator("#event-list tr", has_text="quorum_lost").first).to_be_visible()


def stale_read_needs_no_quorum(page):
    go_to(page, "Keys")
    page.get_by_label("Prefix or key").fill("greeting")
    button(page, "Get").click()
    button(page, "Read a stale copy").click()
    expect(page.locator("#value pre")).to_have_text("hello")
    go_to(page, "Overview")


def own_node_is_down(page):
    expect(page.get_by_role("alert")).to_contain_text("did not answer")
    expect(page.locator("#state")).to_have_text("Unknown")
    expect(row(page, "nodes", "Node 1")).to_be_visible()


with chromium() as browser, dashboard(browser) as page:
    put("greeting", b"hello")
    healthy(page)
    expect(page.locator("#groups")).not_to_contain_text("unknown")
    flotilla("ctl", "transfer-leader", 1, 3)
    kill(3)
    one_node_is_down(page)
    # Node 1 must have applied the write before it is alone. It has, once a later write to the key is committed.
    put("greeting", b"hello")
    kill(2)
    quorum_is_lost(page)
    stale_read_needs_no_quorum(page)
    kill(1)
    own_node_is_down(page)
    for node in (1, 2, 3):
        restart(node)
    healthy(page)
    expect(page.get_by_role("alert")).to_have_count(0)
