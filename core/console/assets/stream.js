// Reads the console's long responses, which carry one JSON message a line.

/**
 * @typedef {[text: string, classes: string, color: string, background: string]} Run
 * @typedef {{ rows: Run[][], applicationCursor: boolean, bracketedPaste: boolean }} Screen
 * @typedef {{ code: number, message: string }} End An HTTP status, or 0 for a lost connection.
 * @typedef {{ html?: string, text?: string, shell?: string, screen?: Screen, end?: End }} Message
 */

/** The server sends a heartbeat every 10 to 20 s. */
const MAX_SILENCE_MS = 25_000;

/** @type {End} */
export const DISCONNECTED = { code: 0, message: "Disconnected: the server does not respond" };

/**
 * Requests the stream of the current page, and resolves when it ends.
 * @param {(message: Message) => void} receive
 * @param {AbortSignal} [signal]
 * @param {URLSearchParams} [form] The body of a POST.
 * @returns {Promise<End>}
 */
export async function stream(receive, signal, form) {
  const silence = new AbortController();
  const startTimer = () => setTimeout(() => silence.abort(), MAX_SILENCE_MS);
  let timer = startTimer();
  try {
    const response = await fetch(location.href, {
      method: form ? "POST" : "GET",
      body: form,
      headers: { accept: "application/x-ndjson" },
      cache: "no-store",
      signal: signal ? AbortSignal.any([signal, silence.signal]) : silence.signal,
    });
    if (!response.ok || !response.body) return await failure(response);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let partial = "";
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      clearTimeout(timer);
      timer = startTimer();
      const lines = (partial + chunk.value).split("\n");
      partial = lines.pop() ?? "";
      for (const line of lines) {
        /** @type {Message} */
        const message = JSON.parse(line);
        if (message.end) return message.end;
        receive(message);
      }
    }
  } catch (error) {
    console.debug("the stream broke", error);
  } finally {
    clearTimeout(timer);
    silence.abort();
  }
  return DISCONNECTED;
}

/**
 * @param {Response} response
 * @returns {Promise<End>}
 */
export async function failure(response) {
  return { code: response.status, message: (await response.json()).message };
}

/**
 * Shows why a stream has ended. Without `end`, removes the notice.
 * @param {End} [end]
 */
export function report(end) {
  const notice = element("connection", HTMLElement);
  notice.textContent = end?.message ?? "";
  notice.className = end ? `notice ${end.code === 200 ? "good" : "bad"}` : "";
  if (end?.code === 401) {
    const link = document.createElement("a");
    link.href = location.pathname + location.search;
    link.textContent = "Log in again";
    notice.append(" ", link);
  }
}

/**
 * Returns the fields of a form that are not empty.
 * @param {HTMLFormElement} form
 */
export function fields(form) {
  const filled = [...new FormData(form)].filter(([, value]) => value !== "");
  return new URLSearchParams(filled.map(([name, value]) => [name, String(value)]));
}

/**
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 * @returns {T}
 */
export function element(id, type) {
  const found = document.getElementById(id);
  if (!(found instanceof type)) throw new Error(`the page has no ${type.name} #${id}`);
  return found;
}
