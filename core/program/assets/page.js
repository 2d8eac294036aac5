// Keeps the token, and shows the server's view of the address's fragment, such as `#phase=failed`.

const REFRESH_MS = 2000;
const TIMEOUT_MS = 10000;
const TOKEN_KEY = "token";

const view = element("view", HTMLElement);
const problem = element("problem", HTMLElement);
const tokenField = element("token", HTMLInputElement);
const nameField = element("name", HTMLInputElement);

let request = new AbortController();
let timer = 0;
/** The query of the view on the screen. @type {string | undefined} */
let shownQuery;
/** The positions at which views were left, by query. @type {Map<string | undefined, number>} */
const scrollPositions = new Map();

/**
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 */
function element(id, type) {
  const found = document.getElementById(id);
  if (!(found instanceof type)) throw new Error(`the page lacks #${id}`);
  return found;
}

/**
 * Makes the children of `current` equal to those of `next`. An element whose start tag is unchanged
 * stays, and with it the focus and its scroll position.
 * @param {Node} current
 * @param {Node} next
 */
function patch(current, next) {
  /** @param {Node} node */
  const key = (node) => {
    const bare = node.cloneNode();
    return bare instanceof Element ? bare.outerHTML : `#${bare.nodeValue}`;
  };
  const wanted = [...next.childNodes];
  const wantedKeys = new Set(wanted.map(key));
  for (const old of [...current.childNodes]) {
    if (!wantedKeys.has(key(old))) old.remove();
  }

  for (const [position, node] of wanted.entries()) {
    const old = current.childNodes[position] ?? null;
    if (!old || key(old) !== key(node)) current.insertBefore(node, old);
    else if (!old.isEqualNode(node)) patch(old, node);
  }
  while (current.childNodes.length > wanted.length) current.lastChild?.remove();
}

/**
 * Sets the state that the style sheet shows, and the text of the banner.
 * @param {"signed-out" | "live" | "paused" | "stale"} state
 */
function report(state, message = "") {
  document.body.dataset.state = state;
  // A screen reader announces each assignment.
  if (problem.textContent !== message) problem.textContent = message;
}

function stop() {
  request.abort();
  clearTimeout(timer);
}

function clear() {
  view.replaceChildren();
  shownQuery = undefined;
}

/** @param {string} token */
function signIn(token) {
  // `fetch` fails alike for a character that no header can have and for a dead server.
  if (!/^[!-~]+$/.test(token)) return signOut("The token has a space or a non-ASCII character.");
  clear();
  sessionStorage.setItem(TOKEN_KEY, token);
  refresh();
}

function signOut(message = "") {
  stop();
  clear();
  sessionStorage.removeItem(TOKEN_KEY);
  report("signed-out", message);
  tokenField.focus();
}

/**
 * @param {string} query
 * @param {string} html
 */
function show(query, html) {
  const isUpdate = query === shownQuery;
  const selection = getSelection();
  if (isUpdate && selection?.type === "Range" && selection.getRangeAt(0).intersectsNode(view)) {
    return report("paused");
  }

  scrollPositions.set(shownQuery, scrollY);
  // Another filter or page of work begins at the list, if the machines were out of sight.
  const start = Math.min(scrollY, document.getElementById("works")?.offsetTop ?? 0);
  const { body } = new DOMParser().parseFromString(`<!doctype html>${html}`, "text/html");
  patch(view, body);
  report("live");
  shownQuery = query;
  if (isUpdate) return;
  scrollTo(0, scrollPositions.get(query) ?? (document.getElementById("works") ? start : 0));
}

/**
 * @param {string} query
 * @param {number} status
 * @param {string} body
 */
function showRefusal(query, status, body) {
  let message = `status ${status}`;
  try {
    message = JSON.parse(body).message ?? message;
  } catch {
    // A proxy has responded in place of the server.
  }
  if (status === 401) return signOut(`The token is wrong or has ended: ${message}`);
  if (status < 500 || query !== shownQuery) clear();
  report("stale", `Cannot show this: ${message}`);
}

async function refresh() {
  stop();
  const token = sessionStorage.getItem(TOKEN_KEY);
  if (token === null) return signOut(problem.textContent ?? "");
  if (document.hidden) return;

  request = new AbortController();
  const { signal } = request;
  const query = location.hash.slice(1);
  const response = await fetch(`ui/view?${query}`, {
    headers: { Authorization: `Bearer ${token}` },
    signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]),
  }).catch(() => undefined);
  const body = await response?.text().catch(() => undefined);
  if (signal.aborted) return;

  timer = setTimeout(refresh, REFRESH_MS);
  if (!response || body === undefined) report("stale", "Cannot reach the server. Trying again…");
  else if (response.ok) show(query, body);
  else showRefusal(query, response.status, body);
}

/** Shows the view that the address names, after taking a token out of it. */
function navigate() {
  const parameters = new URLSearchParams(location.hash.slice(1));
  const token = parameters.get("token");
  if (token === null) return refresh();
  parameters.delete("token");
  history.replaceState(null, "", parameters.size > 0 ? `#${parameters}` : location.pathname);
  return signIn(token);
}

element("sign-in", HTMLFormElement).addEventListener("submit", (event) => {
  event.preventDefault();
  signIn(tokenField.value.trim());
  tokenField.value = "";
});
element("find", HTMLFormElement).addEventListener("submit", (event) => {
  event.preventDefault();
  location.hash = String(new URLSearchParams({ work: nameField.value.trim() }));
  nameField.value = "";
});
element("sign-out", HTMLButtonElement).addEventListener("click", () => signOut());
document.addEventListener("click", ({ target }) => {
  // Only going back or forward returns to an earlier position.
  const link = target instanceof Element && target.closest("a");
  if (link) scrollPositions.delete(link.hash.slice(1));
});
document.addEventListener("visibilitychange", refresh);
addEventListener("hashchange", navigate);
// The browser would scroll before the view has arrived.
history.scrollRestoration = "manual";
navigate();
