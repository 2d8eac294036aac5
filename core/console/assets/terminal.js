// Draws the screen of the server's terminal emulator, and sends keys as xterm encodes them.

import { DISCONNECTED, element, failure, fields, report, stream } from "./stream.js";

/** @import { Message, Run, Screen } from "./stream.js" */

const MAX_CHARACTERS_PER_REQUEST = 8192;
const ESC = "\x1b";

/** @type {Record<string, string | undefined>} */
const CURSOR_KEYS = {
  ArrowUp: "A", ArrowDown: "B", ArrowRight: "C", ArrowLeft: "D", Home: "H", End: "F",
};
/** @type {Record<string, string | undefined>} */
const ESCAPED_KEYS = {
  Escape: "", Insert: "[2~", Delete: "[3~", PageUp: "[5~", PageDown: "[6~",
  F1: "OP", F2: "OQ", F3: "OR", F4: "OS", F5: "[15~",
  F6: "[17~", F7: "[18~", F8: "[19~", F9: "[20~", F10: "[21~",
};
/** @type {Record<string, string | undefined>} */
const CONTROL_KEYS = { Enter: "\r", Tab: "\t", Backspace: "\x7f" };

const form = element("shell", HTMLFormElement);
const display = element("terminal", HTMLElement);
const keys = element("keys", HTMLTextAreaElement);

/** @type {Screen | undefined} */
let shown;
let running = new AbortController();
let shell = "";
let isSending = false;
/** The input that waits for the request in flight, because requests could overtake each other. */
const queued = { text: "", scroll: 0, isResized: false };

async function connect() {
  running.abort();
  running = new AbortController();
  const { signal } = running;
  [shell, queued.text] = ["", ""];
  report();
  keys.focus();
  const body = new URLSearchParams({ ...Object.fromEntries(fields(form)), ...size() });
  const end = await stream(receive, signal, body);
  if (signal.aborted) return;
  shell = "";
  report(end);
}

/** @param {Message} message */
function receive(message) {
  if (message.shell) {
    shell = message.shell;
    flush();
  }
  if (message.screen) draw(message.screen);
}

/** @param {Screen} next */
function draw(next) {
  next.rows.forEach((runs, index) => {
    if (JSON.stringify(runs) === JSON.stringify(shown?.rows[index])) return;
    const row = display.children[index] ?? display.appendChild(document.createElement("div"));
    row.replaceChildren(...runs.map(span));
  });
  while (display.children.length > next.rows.length) display.lastChild?.remove();
  shown = next;
}

/** @param {Run} run */
function span([textContent, className, color, background]) {
  const made = Object.assign(document.createElement("span"), { textContent, className });
  Object.assign(made.style, { color, background });
  return made;
}

/** Returns the number of cells that fit. The input field has the size of one. */
function size() {
  const cell = keys.getBoundingClientRect();
  return {
    rows: String(Math.floor(display.clientHeight / cell.height)),
    columns: String(Math.floor(display.clientWidth / cell.width) - 1),
  };
}

async function flush() {
  if (isSending) return;
  isSending = true;
  while (shell && (queued.text || queued.scroll || queued.isResized)) {
    const text = [...queued.text].slice(0, MAX_CHARACTERS_PER_REQUEST).join("");
    const body = new URLSearchParams({
      csrf: fields(form).get("csrf") ?? "",
      shell,
      text,
      scroll: String(queued.scroll),
      ...(queued.isResized ? size() : {}),
    });
    Object.assign(queued, { text: queued.text.slice(text.length), scroll: 0, isResized: false });
    const headers = { accept: "application/json" };
    const end = await fetch("/console/input", { method: "POST", headers, body })
      .then((response) => (response.ok ? undefined : failure(response)))
      .catch(() => DISCONNECTED);
    // After lost keys, the following ones could form a different command.
    if (end && shell === body.get("shell")) {
      shell = "";
      running.abort();
      report(end);
    }
  }
  isSending = false;
}

/** @param {string} text */
function type(text) {
  queued.text += text;
  flush();
}

/** @param {number} rows */
function scrollBack(rows) {
  queued.scroll += rows;
  flush();
}

/**
 * Returns the bytes of a special key. Plain text and the browser's own shortcuts have none.
 * @param {KeyboardEvent} event
 * @returns {string | undefined}
 */
function encode({ key, ctrlKey, altKey, shiftKey, metaKey, isComposing }) {
  if (metaKey || isComposing || (shiftKey && ["Tab", "Insert"].includes(key))) return undefined;
  if (key in CURSOR_KEYS) {
    const modifiers = Number(shiftKey) + 2 * Number(altKey) + 4 * Number(ctrlKey);
    const plain = shown?.applicationCursor ? "O" : "[";
    return ESC + (modifiers ? `[1;${modifiers + 1}` : plain) + CURSOR_KEYS[key];
  }
  if (key in ESCAPED_KEYS) return ESC + ESCAPED_KEYS[key];
  if (key in CONTROL_KEYS) return (altKey ? ESC : "") + CONTROL_KEYS[key];
  // Ctrl+V pastes, and Ctrl with Alt is AltGr.
  if (ctrlKey && !altKey && /^[a-uw-z@[\\\]^_ ]$/i.test(key)) {
    return String.fromCharCode(key.charCodeAt(0) & 0x1f);
  }
  return altKey && !ctrlKey && /^[a-z.]$/.test(key) ? ESC + key : undefined;
}

function typeFieldText() {
  type(keys.value.replaceAll("\n", "\r"));
  keys.value = "";
}

keys.addEventListener("keydown", (event) => {
  const bytes = encode(event);
  if (bytes === undefined) return;
  event.preventDefault();
  if (!event.shiftKey || !event.key.startsWith("Page")) return type(bytes);
  scrollBack(display.children.length * (event.key === "PageUp" ? 1 : -1));
});
keys.addEventListener("input", (event) => {
  if (!(event instanceof InputEvent && event.isComposing)) typeFieldText();
});
keys.addEventListener("compositionend", typeFieldText);
keys.addEventListener("paste", (event) => {
  event.preventDefault();
  const pasted = event.clipboardData?.getData("text") ?? "";
  const text = pasted.replace(/\r?\n/g, "\r").replaceAll(ESC, "");
  type(shown?.bracketedPaste ? `${ESC}[200~${text}${ESC}[201~` : text);
});
display.addEventListener("click", () => {
  if (getSelection()?.isCollapsed) keys.focus();
});
display.addEventListener("wheel", (event) => {
  event.preventDefault();
  scrollBack(-3 * Math.sign(event.deltaY));
});
form.addEventListener("submit", (event) => {
  event.preventDefault();
  connect();
});
addEventListener("resize", () => {
  queued.isResized = true;
  flush();
});
connect();
