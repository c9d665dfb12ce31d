"""New, Edit, TTL and Delete. page.py runs these on its cluster, and a Redis client checks what is stored."""

import re

import harness
import redis
from harness import button, confirm, expect, wait_until

MARKUP = "`<img id=injected src=x>`"
CHANGES = "**/api/databases/*/key"


def store(database=0):
    return redis.from_url(f"redis://{harness.REDIS}/{database}")


def get(page, typed):
    page.get_by_label("Prefix or key").fill(typed)
    button(page, "Get").click()
    expect(page.locator("#value .key-name")).to_have_text(typed)


def editor(page):
    return page.locator("dialog").get_by_role("textbox", name="Value")


def refused(page, verb, message):
    dialog = page.locator("dialog")
    button(dialog, verb).click()
    expect(dialog.get_by_role("alert")).to_contain_text(message)


def close(page):
    page.keyboard.press("Escape")
    expect(page.locator("dialog")).to_be_hidden()


def keyboard_creates_edits_and_deletes_a_key(page, db):
    page.get_by_label("Prefix or key").fill("e/")
    page.keyboard.press("Enter")
    button(page, "New…").press("Enter")
    page.keyboard.type(MARKUP)
    page.keyboard.press("Tab")
    page.keyboard.type("one")
    page.keyboard.press("Control+Enter")
    expect(page.locator("#value pre")).to_have_text("one")
    expect(page.locator(".key-list li")).to_have_text([f"e/{MARKUP}"])
    assert db.get(f"e/{MARKUP}") == b"one" and db.ttl(f"e/{MARKUP}") == -1

    db.set("e/z", "z")
    button(page, "List").press("Enter")
    expect(page.locator(".key-list li")).to_have_count(2)
    for key in ("Tab", "Tab", "ArrowDown", "Enter"):
        page.keyboard.press(key)
    expect(page.locator("#value pre")).to_have_text("z")
    for key in ("Tab", "Tab", "Tab", "Enter", "End", "!", "Control+Enter"):
        page.keyboard.press(key)
    expect(page.locator("#value pre")).to_have_text("z!")
    expect(button(page, "Edit…")).to_be_focused()
    for key in ("Tab", "Tab", "Enter", "Tab", "Enter"):
        page.keyboard.press(key)
    expect(page.locator("#value")).to_contain_text("The key does not exist")
    expect(page.locator(".key-list li")).to_have_count(1)
    assert not db.exists("e/z")
    expect(page.locator("#injected")).to_have_count(0)


def conflict_changes_nothing_and_keeps_the_text(page, db):
    db.set("race", "shown")
    get(page, "race")
    button(page, "Edit…").click()
    editor(page).fill("mine")
    db.set("race", "theirs")
    for _ in range(2):
        refused(page, "Save", "The key has changed since it was shown. Nothing was saved.")
    expect(editor(page)).to_have_value("mine")
    expect(page.locator("#current-value")).to_have_text("theirs")
    assert db.get("race") == b"theirs"
    page.get_by_role("button", name="Overwrite version").click()
    expect(page.locator("#value pre")).to_have_text("mine")

    for form, verb, nothing in [("TTL…", "Set TTL", "Nothing was saved"), ("Delete…", "Delete", "Nothing was deleted")]:
        button(page, form).click()
        db.set("race", form)
        page.keyboard.type("60")
        refused(page, verb, nothing)
        close(page)
        expect(page.locator("#value pre")).to_have_text(form)
        assert db.ttl("race") == -1

    button(page, "Edit…").click()
    db.delete("race")
    refused(page, "Save", "has expired or was deleted. Nothing was saved.")
    close(page)
    assert not db.exists("race")

    db.hset("race", "field", "kept")
    button(page, "New…").click()
    page.get_by_label("Key", exact=True).fill("race")
    refused(page, "Create", "The key already exists. Nothing was saved.")
    close(page)
    assert db.hget("race", "field") == b"kept"


def unknown_outcome_is_neither_success_nor_conflict(page, db):
    def lose_the_response(route):
        route.fetch()
        route.abort()

    db.set("doubt", "old")
    get(page, "doubt")
    button(page, "Edit…").click()
    editor(page).fill("new")
    page.route(CHANGES, lose_the_response, times=1)
    refused(page, "Save", "it is unknown whether the change was made")
    assert db.get("doubt") == b"new"
    confirm(page, "Save")


def edit_keeps_the_expiry_time_which_counts_down(page, db):
    db.set("lease", "a")
    get(page, "lease")
    button(page, "TTL…").click()
    page.get_by_label("Expires in").fill("soon")
    refused(page, "Set TTL", "such as 90s")
    page.get_by_label("Expires in").fill("50m")
    confirm(page, "Set TTL")
    facts = page.locator("#value .facts")
    expect(facts).to_contain_text(re.compile(r"In 4\d min"))
    earlier = facts.inner_text()
    wait_until(page, "the TTL counts down", lambda: facts.inner_text() != earlier)

    # A keep-alive moves the expiry time without a new version.
    button(page, "Edit…").click()
    harness.flotilla("expire", "lease", "2h", "--keep-alive")
    expires_at = db.pexpiretime("lease")
    editor(page).fill("b")
    confirm(page, "Save")
    assert (db.get("lease"), db.pexpiretime("lease")) == (b"b", expires_at)
    expect(page.locator("#value pre")).to_have_text("b")
    button(page, "TTL…").click()
    confirm(page, "Never expire")
    expect(facts).to_contain_text("Never")
    assert db.ttl("lease") == -1
    button(page, "TTL…").click()
    page.get_by_label("Expires in").fill("500ms")
    confirm(page, "Set TTL")
    expect(page.locator("#value")).to_contain_text("The key does not exist")


def edit_changes_only_the_typed_bytes(page, db):
    mark = "\ufeff".encode()
    for key, typed, value, expected in [
        (".", ".", b"a\r\nb\r\n", b"+\r\na\r\nb\r\n"),
        ("..", "..", mark + b"\na", mark + b"+\n\na"),
        ("%", "%", "a\r\nb\n\r\\x41 é\0".encode(), None),
        ("C:\\dir", "C:\\dir", b"C:\\new\\x41", None),
        (b"\xfe%2f", "\\xfe%2f", bytes(range(256)), None),
        ("\\xfd", "\\xfd", b"0123456789\n" * 7000, None),
    ]:
        db.set(key, value)
        page.get_by_label("Prefix or key").fill(typed)
        page.keyboard.press("Enter")
        button(page.locator(".key-list"), typed).click()
        expect(page.locator("#value .key-name")).to_have_text(typed)
        button(page, "Edit…").click()
        for press in ("Control+Home", "+", "Enter"):
            page.keyboard.press(press)
        confirm(page, "Save")
        assert db.get(key) == (expected or b"+\n" + value), key

    large = bytes(range(256)) * 4097
    db.set("huge", large)
    get(page, "huge")
    button(page, "Edit…").click()
    expect(page.locator("dialog")).to_contain_text("too large to edit here")
    button(page, "Save").click()
    page.get_by_label("File").set_input_files({"name": "v", "mimeType": "text/plain", "buffer": large + b"!"})
    confirm(page, "Save")
    assert db.get("huge") == large + b"!"


def forms_work_in_other_databases_and_spare_collections(page, db):
    other = store(7)
    db.set("twin", "zero")
    other.rpush("queue", *(f"{number:0100}" for number in range(300)))
    page.get_by_label("Database").select_option("7")
    button(page, "New…").click()
    page.get_by_label("Key", exact=True).fill("twin")
    editor(page).fill("seven")
    page.get_by_label("Expires in").fill("1h")
    assert page.evaluate("document.documentElement.scrollWidth") <= 768
    confirm(page, "Create")
    assert (db.get("twin"), other.get("twin")) == (b"zero", b"seven") and 3000 < other.ttl("twin") <= 3600

    get(page, "queue")
    button(page, "TTL…").click()
    expect(button(page, "Edit…")).to_have_count(0)
    page.get_by_label("Expires in").fill("1h")
    confirm(page, "Set TTL")
    assert other.ttl("queue") > 3000 and len(other.lrange("queue", 0, -1)) == 300
    expect(page.locator("#value .facts")).not_to_contain_text("Never")
    button(page, "Delete…").click()
    other.lset("queue", 150, "x" * 100)
    refused(page, "Delete", "Nothing was deleted")
    version = page.locator("#value .facts div", has_text="Version")
    current = page.request.get(f"{harness.URLS[1]}/api/databases/7/key?key=queue").json()["version"]
    expect(version).to_have_text(f"Version{current}")
    close(page)
    button(page, "Delete…").click()
    confirm(page, "Delete")
    assert not other.exists("queue")
    page.get_by_label("Database").select_option("0")


def run(page):
    page.set_viewport_size({"width": 768, "height": 1024})
    for check in (
        keyboard_creates_edits_and_deletes_a_key,
        conflict_changes_nothing_and_keeps_the_text,
        unknown_outcome_is_neither_success_nor_conflict,
        edit_keeps_the_expiry_time_which_counts_down,
        edit_changes_only_the_typed_bytes,
        forms_work_in_other_databases_and_spare_collections,
    ):
        check(page, store())
    page.set_viewport_size({"width": 1280, "height": 720})
