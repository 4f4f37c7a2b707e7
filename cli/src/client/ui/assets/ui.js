// Keeps the page current. The `fairlead ui` process renders it again after every change and sends it as a server-sent
// event; this script patches the differences into the document, so that focus, selection and typed text survive.

// The process sends an event at least every second.
const SILENCE_LIMIT_MS = 4000;
const RETRY_DELAY_MS = 1000;
const TYPING_DELAY_MS = 100;

// The Content-Security-Policy lets only this policy produce markup. Its input comes from the escaping templates.
const policy = window.trustedTypes?.createPolicy("fairlead", { createHTML: (html) => html });

/** @type {EventSource | undefined} */
let stream;
let connectionTimer = 0;
let typingTimer = 0;

/**
 * Makes `node` equal to `target`, which has the same type and ID.
 * @param {Node} node
 * @param {Node} target
 */
function patch(node, target) {
  if (node.isEqualNode(target)) return;
  if (!(node instanceof Element && target instanceof Element)) {
    node.nodeValue = target.nodeValue;
    return;
  }
  for (const name of node.getAttributeNames()) {
    // The user opens and closes <details>.
    if (!target.hasAttribute(name) && name !== "open") node.removeAttribute(name);
  }
  for (const { name, value } of target.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  patchChildren(node, target);
}

/**
 * Reuses each child that has the same type and ID, so that a row keeps its elements when the order changes.
 * @param {Element} parent
 * @param {Element} target
 */
function patchChildren(parent, target) {
  /** @param {Node} node */
  const keyOf = (node) => `${node.nodeName}#${node instanceof Element ? node.id : ""}`;
  /** @type {Map<string, ChildNode[]>} */
  const unused = new Map();
  for (const child of parent.childNodes) {
    unused.set(keyOf(child), [...(unused.get(keyOf(child)) ?? []), child]);
  }
  const children = [...target.childNodes].map((wanted) => {
    const existing = unused.get(keyOf(wanted))?.shift();
    if (existing) patch(existing, wanted);
    return existing ?? wanted;
  });
  for (const child of [...unused.values()].flat()) child.remove();
  let next = parent.firstChild;
  for (const child of children) {
    if (child === next) next = child.nextSibling;
    else parent.insertBefore(child, next);
  }
}

/** @param {{title: string, html: string}} page */
function show({ title, html }) {
  const target = new DOMParser().parseFromString(policy?.createHTML(html) ?? html, "text/html");
  const focused = document.activeElement;
  document.title = title;
  patch(document.getElementById("page"), target.getElementById("page"));
  // Moving an element takes its focus away.
  if (focused instanceof HTMLElement && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

/**
 * Withdraws every state on the page. The next event restores them.
 * @param {string} state
 * @param {string} label
 * @param {string} message
 */
function markStale(state, label, message) {
  document.getElementById("page").classList.add("stale");
  const connection = document.getElementById("connection");
  connection.dataset.state = state;
  connection.textContent = label;
  const banner = document.getElementById("banner");
  // A screen reader announces every change of the banner.
  if (banner.textContent !== message) banner.textContent = message;
  for (const badge of document.querySelectorAll(".badge")) {
    badge.className = "badge unknown";
    badge.textContent = "Unknown";
  }
}

function disconnect() {
  stream?.close();
  clearTimeout(connectionTimer);
}

function onConnectionLost() {
  disconnect();
  const advice = "This page is out of date. If you restarted the command, open the URL that it printed.";
  markStale("stopped", "Disconnected", `Lost the connection to fairlead ui. ${advice}`);
  connectionTimer = setTimeout(connect, RETRY_DELAY_MS);
}

function expectEvent() {
  clearTimeout(connectionTimer);
  connectionTimer = setTimeout(onConnectionLost, SILENCE_LIMIT_MS);
}

function connect() {
  disconnect();
  // Browsers open only six connections to a host, so hidden tabs give theirs up.
  if (document.hidden) {
    markStale("loading", "Paused", "");
    return;
  }
  stream = new EventSource(`/live${location.pathname}${location.search}`);
  stream.addEventListener("heartbeat", expectEvent);
  stream.addEventListener("error", onConnectionLost);
  stream.addEventListener("page", (event) => {
    expectEvent();
    show(JSON.parse(event.data));
  });
  expectEvent();
}

/**
 * Puts the filters into the URL and shows their result.
 * @param {HTMLFormElement} form
 */
function applyFilters(form) {
  clearTimeout(typingTimer);
  const query = new URLSearchParams([...new FormData(form)].filter(([, value]) => value !== "")).toString();
  history.replaceState(null, "", query ? `${location.pathname}?${query}` : location.pathname);
  connect();
}

document.addEventListener("input", ({ target }) => {
  // Each namespace that is typed starts watches, so that field waits for Enter.
  if (target.id === "namespace-name") return;
  clearTimeout(typingTimer);
  typingTimer = setTimeout(() => applyFilters(target.form), TYPING_DELAY_MS);
});
document.addEventListener("keydown", (event) => {
  const { key, target } = event;
  const search = document.getElementById("search");
  if (target instanceof HTMLInputElement) {
    if (key !== "Enter") return;
    event.preventDefault();
    applyFilters(target.form);
  } else if (key === "/" && search && !(event.ctrlKey || event.metaKey)) {
    event.preventDefault();
    search.focus();
  }
});
document.addEventListener("visibilitychange", connect);

// The cookie has taken over, so the token need not end up in bookmarks and screenshots.
const url = new URL(location.href);
if (url.searchParams.has("token")) {
  url.searchParams.delete("token");
  history.replaceState(null, "", url);
}
connect();
