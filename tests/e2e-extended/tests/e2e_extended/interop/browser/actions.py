"""Runs every action of the dashboard by clicking, and checks its effect on the page and on the cluster."""

import re

from harness import DIR, button, chromium, confirm, dashboard, expect, flotilla, go_to, put, row, shards_of, total

ROWS = 100
# At the cluster's rate limit, this takes minutes to move. The test lifts the limit when it has seen the copy.
VALUE = b"x" * 2000


def fill_one_shard(page):
    """Stores keys with one hash tag, and returns their shard, which it finds through the map."""
    for number in range(ROWS):
        put(f"{{tag}}{number}", VALUE)
    expect(total(page, "Keys")).to_have_text(str(ROWS))
    button(page, "Size").click()
    expect(page.locator(".map .heat-4")).to_have_count(1)
    page.locator(".map .heat-4").click()
    expect(page.locator("#selection")).to_contain_text(f"Keys{ROWS}")
    return int(page.locator("#selection h3").inner_text().split()[1])


def start_move(page, shard, source, target):
    button(page, "Move…").click()
    page.get_by_label("Target group").select_option(str(target))
    confirm(page, "Move shard")
    move = page.locator(".move", has_text=f"Shard {shard}")
    expect(move.locator(".route")).to_have_text(f"Group {source} BePullingGroup {target} Pulling")
    return move


def shard_moves(page):
    shard = fill_one_shard(page)
    cell = page.locator(f"#shard-{shard}")
    source = 1 if shards_of(page, 1).and_(cell).count() else 2
    target = 3 - source

    config = flotilla("ctl", "query")
    button(page, "Move…").click()
    button(page, "Close").click()
    assert flotilla("ctl", "query") == config, "a move that was not confirmed has changed the config"

    move = start_move(page, shard, source, target)
    button(page, f"Cancel the move of shard {shard}").click()
    confirm(page, "Cancel move")
    expect(move).to_have_count(0)
    expect(shards_of(page, source).and_(cell)).to_be_visible()

    move = start_move(page, shard, source, target)
    expect(move).to_contain_text(re.compile(r"KiB of .*B/s · .* left"))
    expect(shards_of(page, source).and_(cell)).to_have_accessible_name(f"Shard {shard}, moving")
    flotilla("ctl", "settings", "move-bytes-per-second=100MiB/s")
    expect(shards_of(page, target).and_(cell)).to_have_accessible_name(f"Shard {shard}")
    expect(page.locator(".arrival")).to_contain_text(f"Shard {shard} moved from group {source} to {target}")
    expect(page.locator("#selection")).to_contain_text(f"Group{target}Keys{ROWS}")
    assert flotilla("ctl", "query") != config


def charts_show_the_writes(page):
    expect(page.locator("#write-latency .line").first).to_have_attribute("d", re.compile("^M"))
    expect(page.locator("#throughput .chart")).to_have_accessible_name(re.compile(r"highest value is (?!0\.$)"))
    colors = page.locator("#write-latency .line").evaluate_all("all => all.map(it => getComputedStyle(it).stroke)")
    assert len(set(colors)) == 2, colors
    expect(row(page, "nodes", "Node 1").locator(".cpu")).to_have_text(re.compile(r"^\d+%$"))


def leader_transfer(page):
    button(page, "Transfer leader of group 1").click()
    node = page.get_by_label("New leader").input_value()
    confirm(page, "Transfer leader")
    expect(row(page, "groups", "Group 1").get_by_title(f"Node {node}: leader")).to_be_visible()
    go_to(page, "Events")
    expect(page.locator("#event-list tr", has_text="leader_elected").first).to_be_visible()
    go_to(page, "Overview")


def drain(page):
    button(page, "Drain node 3").click()
    button(page, "Drain node").click()
    expect(page.locator("dialog").get_by_role("alert")).to_contain_text("no other node can take", ignore_case=True)
    for gid in (0, 1, 2, 3):
        flotilla("ctl", "remove-replica", gid, 3, "--force", "--wait")
    confirm(page, "Drain node")
    expect(row(page, "nodes", "Node 3")).to_contain_text("Draining")
    button(page, "Undrain node 3").click()
    confirm(page, "Undrain node")
    expect(row(page, "nodes", "Node 3").locator(".badge")).to_have_text("Up")
    expect(page.locator(".problems")).to_contain_text("fewer than 3 replicas")
    flotilla("ctl", "settings", "replicas=3")
    expect(page.locator("#state")).to_have_text("Healthy")


def backups(page):
    go_to(page, "Backups")
    expect(page.get_by_text("There are no backups")).to_be_visible()
    button(page, "Back up…").click()
    page.get_by_label("Target URL").fill("gopher://nowhere")
    button(page, "Start backup").click()
    expect(page.locator("dialog").get_by_role("alert")).to_contain_text("s3://")
    page.get_by_label("Target URL").fill(f"file://{DIR}/backup")
    confirm(page, "Start backup")
    expect(page.locator(".job .badge")).to_have_text("Done")
    flotilla("backup", "verify", f"{DIR}/backup")

    flotilla("backup", "start", f"{DIR}/slow", "--dump-bytes-per-second", "1000")
    go_to(page, "Overview")
    expect(page.locator("#active-backup [aria-current=step]")).to_have_text("Dump")
    button(page, "Cancel backup 2").click()
    confirm(page, "Cancel backup")
    go_to(page, "Backups")
    expect(page.locator(".job .badge")).to_have_text(["Cancelled", "Done"])

    expect(page.locator("#schedule")).to_contain_text("No backups are scheduled")
    flotilla("backup", "schedule", f"file://{DIR}/scheduled", "--every", "6h", "--keep", "3")
    expect(page.locator("#schedule")).to_contain_text(re.compile("/scheduled.*Every6 h.*of 3"))


def join_is_no_outage(page, overviews):
    flotilla("ctl", "join", "3=1,2,3", "--wait")
    expect(row(page, "groups", "Group 3").locator(".badge")).to_have_text("Available")
    # On a busy host, a node may miss a probe, and an election may really last.
    for overview in (response.json() for response in overviews.copy()):
        if all(node["reachable"] for node in overview["nodes"]):
            for problem in overview["problems"]:
                if problem["kind"] in ("no_quorum", "shards_unserved") and not problem["in_progress"]:
                    assert problem["since_ms"] and overview["now_ms"] - problem["since_ms"] >= 5000, problem


with chromium() as browser, dashboard(browser) as page:
    expect(page.locator("#state")).to_have_text("Healthy")
    overviews = []
    page.on("requestfinished", lambda it: it.url.endswith("/api/overview") and overviews.append(it.response()))
    shard_moves(page)
    charts_show_the_writes(page)
    leader_transfer(page)
    join_is_no_outage(page, overviews)
    drain(page)
    backups(page)
