// Keys and values as text. They are arbitrary bytes that any writer may have chosen, so they are shown only as text,
// with invisible characters made visible.

import { h } from "./dom.js";

/** Control and formatting characters, which could hide or reorder the text around them. */
const INVISIBLE = /([\p{Cc}\p{Cf}\p{Zl}\p{Zp}])/u;
/** `String.fromCharCode` takes a limited number of arguments. */
const CHUNK_BYTES = 8192;

export const encode = (text) => new TextEncoder().encode(text);
export const hex = (byte) => byte.toString(16).padStart(2, "0");
export const percentEncode = (data) => Array.from(data, (byte) => `%${hex(byte)}`).join("");
export const isEqual = (a, b) => a.length === b.length && a.every((byte, index) => byte === b[index]);
export const startsWith = (data, prefix) => isEqual(data.subarray(0, prefix.length), prefix);
const isPrintable = (byte) => byte >= 0x20 && byte < 0x7f;

/** Returns `data` as text, or null if it is not UTF-8. With `isCut`, it may end in the middle of a character. */
export function decode(data, isCut = false) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data, { stream: isCut });
  } catch {
    return null;
  }
}

/** Returns a string with one character for each byte. */
export function toByteString(data) {
  let text = "";
  for (let offset = 0; offset < data.length; offset += CHUNK_BYTES) {
    text += String.fromCharCode(...data.subarray(offset, offset + CHUNK_BYTES));
  }
  return text;
}

export function toBase64(data) {
  return btoa(toByteString(data));
}

export function fromByteString(text) {
  return new Uint8Array(text.length).map((_, index) => text.charCodeAt(index));
}

/** Returns the field `name` or `name_base64` of a response as bytes. */
export function fieldBytes(entry, name) {
  const base64 = entry[`${name}_base64`];
  return base64 === undefined ? encode(entry[name]) : fromByteString(atob(base64));
}

/**
 * Splits `data` into text and escapes, which alternate. A backslash stays as it is, so only its style tells an escape
 * from the same characters in the text. The characters in `plain` are not escaped.
 */
function split(data, { isCut = false, plain = "" } = {}) {
  const text = decode(data, isCut);
  const parts = text === null ? toByteString(data).split(/([^ -~])/) : text.split(INVISIBLE);
  const escape = (code) => (text === null ? `\\x${hex(code)}` : `\\u{${code.toString(16)}}`);
  const merged = [parts[0]];
  for (let index = 1; index < parts.length; index += 2) {
    const [char, rest] = [parts[index], parts[index + 1]];
    if (plain.includes(char)) merged.push(merged.pop() + char + rest);
    else merged.push(escape(char.codePointAt(0)), rest);
  }
  return merged;
}

/** Renders a key, or a part of a value. The options are those of `split`. */
export function visible(data, options) {
  return split(data, options).map((part, index) => (index % 2 ? h("span", { class: "escape" }, part) : part));
}

/** Like `visible`, for a text field. */
export function visibleText(data) {
  return split(data).join("");
}

/** Returns the keys that `text` may mean: itself and, if it seems to have escapes, the key that is shown like that. */
export function readings(text) {
  const unescaped = toByteString(encode(text)).replace(/\\x([0-9a-f]{2})|\\u\{([0-9a-f]{1,5})\}/gi, (_, byte, code) =>
    byte ? String.fromCharCode(parseInt(byte, 16)) : toByteString(encode(String.fromCodePoint(parseInt(code, 16)))),
  );
  const [literal, other] = [encode(text), fromByteString(unescaped)];
  return isEqual(literal, other) ? [literal] : [literal, other];
}

export function hexDump(data) {
  const lines = [];
  for (let offset = 0; offset < data.length; offset += 16) {
    const row = [...data.subarray(offset, offset + 16)];
    const text = row.map((byte) => (isPrintable(byte) ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${offset.toString(16).padStart(4, "0")}  ${row.map(hex).join(" ").padEnd(47)}  ${text}`);
  }
  return lines.join("\n");
}
