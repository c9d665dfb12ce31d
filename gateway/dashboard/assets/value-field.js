// The part of a form that holds a value. A textarea turns every line end into LF and cannot show every byte, so each
// value gets a notation in which the bytes that the user does not touch stay the same.

import { decode, encode, fromByteString, hex, toByteString } from "./bytes.js";
import { h } from "./dom.js";
import { bytes } from "./format.js";
import { prose } from "./widgets.js";

const VALUE_BYTES_MAX = 8 * 1024 * 1024;
/** A textarea with more characters than this reacts too slowly to typing. */
const EDITOR_CHARS_MAX = 1024 * 1024;
const BYTE_ORDER_MARK = "\ufeff";
const ESCAPES = { "\\": "\\\\", "\r": "\\r" };

/** Returns the notation for text with one kind of line end and no other control characters, or else null. */
function plainNotation(text) {
  const mark = text.startsWith(BYTE_ORDER_MARK) ? BYTE_ORDER_MARK : "";
  const lineEnd = text.includes("\r") ? "\r\n" : "\n";
  const lines = text.slice(mark.length).split(lineEnd);
  if (lines.some((line) => /[^\t\P{Cc}]/u.test(line))) return null;
  const kept = [mark && "its byte order mark", lineEnd !== "\n" && "its CRLF line ends"].filter(Boolean);
  return {
    text: lines.join("\n"),
    hint: kept.length > 0 && `The value keeps ${kept.join(" and ")}.`,
    parse: (edited) => encode(mark + edited.replaceAll("\n", lineEnd)),
  };
}

/** Returns the notation for any `value`. `text` is null unless it is UTF-8. */
function escapedNotation(value, text) {
  const escapeByte = (char) => ESCAPES[char] ?? `\\x${hex(char.charCodeAt(0))}`;
  const escapeChar = (char) => Array.from(toByteString(encode(char)), escapeByte).join("");
  const unescape = (escape, code) => {
    if (code === undefined) throw new Error("A backslash in the value starts no escape: write it as `\\\\`.");
    return { "\\": "\\", r: "\r", n: "\n", t: "\t" }[code] ?? String.fromCharCode(parseInt(escape.slice(2), 16));
  };
  return {
    text:
      text === null
        ? toByteString(value).replace(/\\|[^\n -~]/g, escapeByte)
        : text.replace(/[\\\p{Cf}]|[^\t\n\P{Cc}]/gu, escapeChar),
    hint: "This value is not plain text. `\\xNN` is a byte, `\\r` a carriage return and `\\\\` a backslash.",
    parse: (edited) => fromByteString(toByteString(encode(edited)).replace(/\\([\\rnt]|x[0-9a-fA-F]{2})?/g, unescape)),
  };
}

/** Returns the notation in which `value` is edited, or null if it is too large for that. */
function notationOf(value) {
  if (value.length > EDITOR_CHARS_MAX) return null;
  const text = decode(value);
  const notation = (text !== null && plainNotation(text)) || escapedNotation(value, text);
  return notation.text.length > EDITOR_CHARS_MAX ? null : notation;
}

/**
 * Returns the `fields` that start with `value`, and a function that returns the new bytes from the form's values. That
 * function throws if they are invalid.
 */
export function valueField(value) {
  const notation = notationOf(value);
  // A file replaces the text, which therefore stops being editable.
  const onchange = ({ target }) => notation && (target.form.elements.value.disabled = target.files.length > 0);
  const editor = notation
    ? [
        h(
          "label",
          { class: "field" },
          "Value",
          h("textarea", { name: "value", rows: 10, spellcheck: "false" }, notation.text),
        ),
        notation.hint && h("p", { class: "muted hint" }, prose(notation.hint)),
      ]
    : h(
        "p",
        null,
        `This value of ${bytes(value.length)} is too large to edit here. Download it, and choose the changed file.`,
      );
  const file = h("input", { type: "file", name: "file", required: !notation, onchange });
  const read = async (values) => {
    const isFile = values.value === undefined;
    const data = isFile ? values.file : notation.parse(values.value.replaceAll("\r\n", "\n"));
    const size = isFile ? data.size : data.length;
    if (size > VALUE_BYTES_MAX)
      throw new Error(`The value has ${bytes(size)}, and may have ${bytes(VALUE_BYTES_MAX)}.`);
    return isFile ? new Uint8Array(await data.arrayBuffer()) : data;
  };
  return {
    fields: [editor, h("label", { class: "field" }, notation ? "Or the contents of a file" : "File", file)],
    read,
  };
}
