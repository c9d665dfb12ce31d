"""Signs in to a secure cluster with a wrong token, as a user, as an admin and with a client certificate."""

import base64
import re

from harness import DIR, URLS, button, chromium, confirm, dashboard, expect, flotilla, go_to, total


def add_user(name, *grant):
    flotilla("role", "add", name, *grant)
    return flotilla("user", "add", name, "--role", name).strip()


def sign_in(page, token):
    page.get_by_label("Token").fill(token)
    page.keyboard.press("Enter")


def action_buttons(page):
    page.locator("#shard-0").click()
    expect(page.locator("#selection h3")).to_have_text("Shard 0")
    return page.get_by_role("button", name=re.compile("^(Move|Drain|Transfer)"))


def wrong_token_shows_nothing(page):
    expect(page.get_by_label("Token")).to_be_visible()
    expect(page.get_by_role("alert")).to_have_count(0)
    sign_in(page, "wrong")
    expect(page.get_by_role("alert")).to_be_visible()
    expect(page.locator("#health")).to_have_count(0)


def user_sees_status_and_own_keys(page, token):
    sign_in(page, token)
    expect(page.locator("#user")).to_have_text("shop (not an admin)")
    assert page.context.cookies() == [] and token not in page.url + page.evaluate("JSON.stringify(localStorage)")
    page.reload()
    expect(total(page, "Shards served")).to_have_text("10 of 10")
    expect(action_buttons(page)).to_have_count(0)
    headers = {"Authorization": f"Bearer {token}"}
    assert page.request.post(f"{URLS[1]}/api/move", headers=headers, data={"shard": 0, "gid": 2}).status == 403
    for name in ("Backups", "Events"):
        go_to(page, name)
        expect(page.get_by_text(f"Only admins can see {name.lower()}")).to_be_visible()
    go_to(page, "Keys")
    expect(page.locator("#readable")).to_have_text("You may readshop/")
    button(page, "shop/cart").click()
    expect(page.locator("#value pre")).to_have_text("apples")
    expect(page.get_by_role("alert")).to_have_count(0)
    expect(button(page, "Edit…")).to_have_count(0)
    key = f"{URLS[1]}/api/databases/0/key"
    version = page.request.get(f"{key}?key=shop/cart", headers=headers).json()["version"]
    delete = {"key_base64": base64.b64encode(b"shop/cart").decode(), "change": {"op": "delete", "version": version}}
    assert page.request.post(key, headers=headers, data=delete).status == 403
    assert page.request.get(f"{key}?key=other", headers=headers).status == 403
    button(page, "New…").click()
    page.get_by_role("textbox", name="Value").fill("pears")
    button(page, "Create").click()
    expect(page.locator("dialog").get_by_role("alert")).to_contain_text(re.compile("may not.*Nothing was saved"))


def disabled_user_is_signed_out(page):
    flotilla("user", "disable", "shop")
    expect(page.get_by_label("Token")).to_be_visible()
    expect(page.get_by_role("alert")).to_be_visible()
    expect(page.locator("dialog")).to_be_hidden()
    expect(page.locator("textarea")).to_have_count(0)
    assert "apples" not in page.content()


def admin_acts_and_signs_out(page, token):
    sign_in(page, token)
    go_to(page, "Overview")
    expect(action_buttons(page)).to_have_count(5)
    button(page, "Move…").click()
    confirm(page, "Move shard")
    expect(page.locator(".arrival")).to_contain_text("Shard 0")
    button(page, "Sign out").click()
    expect(page.get_by_label("Token")).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0


user_token, admin_token = add_user("shop", "--read", "shop/"), add_user("operator", "--admin")
flotilla("put", "shop/cart", "apples")
root = {"origin": URLS[1], "certPath": f"{DIR}/certs/client-root.crt", "keyPath": f"{DIR}/certs/client-root.key"}
with chromium() as browser:
    with dashboard(browser) as page:
        wrong_token_shows_nothing(page)
        user_sees_status_and_own_keys(page, user_token)
        disabled_user_is_signed_out(page)
        admin_acts_and_signs_out(page, admin_token)
    with dashboard(browser, client_certificates=[root]) as page:
        expect(page.locator("#user")).to_have_text("root")
