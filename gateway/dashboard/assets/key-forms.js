// New, Edit, TTL and Delete. Each change is conditional on the version that the user has seen, and New on absence.
//
// `shown` is a key's name together with the result of `readKey`. `onChange(name)` is called whenever that key may have
// changed, which includes a conflict.

import { decode, encode, isEqual, toBase64, visible } from "./bytes.js";
import { confirmAction, textField } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, duration, plural, sentence } from "./format.js";
import { changeKey, readKey } from "./key-api.js";
import { valueField } from "./value-field.js";

const TTL_EXAMPLES = "Seconds, or a duration such as 90s, 1h30m or 7d";
/** How much of another writer's value a conflict shows. */
const CURRENT_BYTES_MAX = 64 * 1024;

function heading({ database, key }) {
  const note = database !== 0 && h("span", { class: "muted" }, ` in database ${database}`);
  return h("p", null, h("strong", { class: "key-name" }, visible(key)), note);
}

/**
 * Returns a function that sends the changes of one form. After a conflict, it throws an error that has the `current`
 * state of the key: null if there is none, and undefined if it is unknown. `nothing` says that nothing has happened.
 */
function sender(nothing, onChange) {
  // An attempt with an unknown outcome may be the very write with which a later one conflicts.
  let isInDoubt = false;
  return async (name, change, value) => {
    try {
      await changeKey(name, change);
      onChange(name);
    } catch (error) {
      if (error.isOutcomeUnknown || error.status === 412) onChange(name);
      if (error.isOutcomeUnknown) {
        isInDoubt = true;
        throw new Error("No answer came, so it is unknown whether the change was made. It is safe to try again.", {
          cause: error,
        });
      }
      const outcome = isInDoubt ? "This attempt changed nothing, but the earlier one may have." : nothing;
      if (error.status !== 412) throw new Error(`${sentence(error.message)} ${outcome}`, { cause: error });
      const current = await readKey(name).catch(({ status }) => (status === 404 ? null : undefined));
      if (isInDoubt && value && current?.value && isEqual(current.value, value)) return;
      throw Object.assign(new Error(`${conflict(change, current)} ${outcome}`), { current });
    }
  };
}

function conflict({ op }, current) {
  if (op === "create") return "The key already exists.";
  return current === null ? "The key has expired or was deleted." : "The key has changed since it was shown.";
}

export function newKey(database, prefix, onChange) {
  const send = sender("Nothing was saved.", onChange);
  const editor = valueField(new Uint8Array());
  const run = async (values) => {
    const value = await editor.read(values);
    const change = { op: "create", value_base64: toBase64(value), ttl: values.ttl.trim() || null };
    await send({ database, key: encode(values.key) }, change, value);
    return "The key is created.";
  };
  // The caret starts after the prefix.
  const onfocus = ({ target }) => target.value === prefix && target.setSelectionRange(prefix.length, prefix.length);
  confirmAction({
    title: database === 0 ? "New key" : `New key in database ${database}`,
    fields: [
      textField("Key", { name: "key", value: prefix, required: true, autocapitalize: "off", class: "mono", onfocus }),
      editor.fields,
      textField("Expires in (optional)", { name: "ttl", placeholder: TTL_EXAMPLES }),
    ],
    verb: "Create",
    run,
  });
}

export function editKey(shown, onChange) {
  const send = sender("Nothing was saved.", onChange);
  const editor = valueField(shown.value);
  const saveOver = (version) => async (values) => {
    const value = await editor.read(values);
    try {
      await send(shown, { op: "edit", version, value_base64: toBase64(value) }, value);
    } catch (error) {
      const { current } = error;
      if (!current?.value) throw error;
      const other = { verb: `Overwrite version ${current.version}`, run: saveOver(current.version) };
      throw Object.assign(error, { details: currentValue(current), other });
    }
    return "The value is saved.";
  };
  confirmAction({
    title: "Edit the value",
    subject: heading(shown),
    text: shown.expiresAtMs !== null && "The key keeps its expiry time.",
    fields: editor.fields,
    verb: "Save",
    run: saveOver(shown.version),
  });
}

function currentValue({ version, value }) {
  const isCut = value.length > CURRENT_BYTES_MAX;
  const start = value.subarray(0, decode(value) === null ? 1024 : CURRENT_BYTES_MAX);
  const content = [visible(start, { isCut, plain: "\n\r\t" }), start.length < value.length && "…"];
  const label = `Version ${version}, which is stored now (${bytes(value.length)})`;
  return h("div", { class: "field" }, label, h("pre", { id: "current-value", tabindex: 0 }, content));
}

export function changeTtl(shown, onChange) {
  const { version, expiresAtMs } = shown;
  const send = sender("Nothing was saved.", onChange);
  const persist = async () => {
    await send(shown, { op: "persist", version });
    return "The key no longer expires.";
  };
  confirmAction({
    title: "Change the time to live",
    subject: heading(shown),
    text:
      expiresAtMs === null ? "The key does not expire." : `The key expires in ${duration(expiresAtMs - Date.now())}.`,
    fields: textField("Expires in", { name: "ttl", required: true, placeholder: TTL_EXAMPLES }),
    verb: "Set TTL",
    run: async ({ ttl }) => {
      await send(shown, { op: "expire", version, ttl: ttl.trim() });
      return "The TTL is set.";
    },
    other: expiresAtMs !== null && { verb: "Never expire", run: persist, ignoresFields: true },
  });
}

export function deleteKey(shown, onChange) {
  const { version, value, type, length } = shown;
  const send = sender("Nothing was deleted.", onChange);
  const content = value ? `a value of ${bytes(value.length)}` : `a ${type} of ${plural(length, "element")}`;
  confirmAction({
    title: "Delete the key?",
    subject: heading(shown),
    text: `It holds ${content}. This cannot be undone.`,
    verb: "Delete",
    danger: true,
    run: async () => {
      await send(shown, { op: "delete", version });
      return "The key is deleted.";
    },
  });
}
