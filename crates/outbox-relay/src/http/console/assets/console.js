// @ts-check
// Adds live refresh, keyboard shortcuts, a theme switch and automatic batches. Every page also works without it.
"use strict";

/** Spaces the batches of a bulk change below the rate limit of 10 requests per second. */
const BATCH_DELAY_MS = 200;
const REQUEST_TIMEOUT_MS = 30_000;
/** The page shows its age once a refresh is this much overdue. */
const STALE_AFTER_MS = 3_000;
/** A second submission within this time is taken for a double click. */
const DOUBLE_CLICK_MS = 1_000;

// Runs before the first paint, to avoid a flash of the other theme.
document.documentElement.dataset.theme = localStorage.getItem("outbox-theme") ?? "";

/** @returns {void} */
function switchTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("outbox-theme", dataset.theme);
}

/**
 * Updates a node in place, which preserves focus and scroll positions. Forms keep what the user has typed, and
 * what the user has unfolded stays open.
 * @param {ChildNode} current
 * @param {ChildNode} fresh
 * @returns {void}
 */
function patch(current, fresh) {
  if (current instanceof HTMLDetailsElement && fresh instanceof HTMLDetailsElement) fresh.open = current.open;
  if (current.isEqualNode(fresh)) return;
  // A shallow clone has no children, so this compares only the nodes themselves.
  if (!current.cloneNode().isEqualNode(fresh.cloneNode())) current.replaceWith(fresh);
  else patchChildren(current, fresh);
}

/**
 * @param {Node} current
 * @param {Node} fresh
 * @returns {void}
 */
function patchChildren(current, fresh) {
  const before = [...current.childNodes];
  const after = [...fresh.childNodes];
  after.forEach((node, index) => (index < before.length ? patch(before[index], node) : current.appendChild(node)));
  before.slice(after.length).forEach((node) => node.remove());
}

/**
 * Reloads the content at the interval that the server sets, which grows with the cost of the page.
 * @param {HTMLElement} main
 * @param {HTMLElement} button
 * @returns {void}
 */
function refreshLive(main, button) {
  let enabled = true;
  let failed = "failed" in main.dataset;
  let updatedAt = Date.now();

  // Shows the state of the refresh on its button.
  const render = () => {
    const age = Date.now() - updatedAt;
    const isStale = failed || age > Number(main.dataset.refresh) + STALE_AFTER_MS;
    const since = age < 120_000 ? `${Math.round(age / 1000)} s` : `${Math.round(age / 60_000)} min`;

    if (!enabled) {
      button.textContent = `Frozen for ${since}`;
      button.className = "";
    } else if (isStale) {
      button.textContent = `Stale for ${since}`;
      button.className = failed ? "bad" : "warn";
    } else {
      button.textContent = "Live";
      button.className = "good";
    }
    button.setAttribute("aria-pressed", String(enabled));
  };

  // The user has selected text, or has focused or checked a row.
  const isInUse = () => getSelection()?.type === "Range" || main.querySelector("tbody :is(:focus-visible, :checked)") !== null;

  const refresh = async () => {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    // The session has ended, so let the browser show the sign-in form.
    if (response.status === 401) location.reload();

    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const fresh = page.querySelector("main");
    failed = !fresh || (!response.ok && response.status !== 404);
    if (!fresh || response.status === 429 || !enabled) return;

    if (!failed) updatedAt = Date.now();
    main.dataset.refresh = fresh.dataset.refresh ?? main.dataset.refresh;
    patchChildren(main, fresh);

    // The sidebar has counts too.
    const [sections, freshSections] = [document, page].map((root) => root.querySelector(".sections"));
    if (sections && freshSections) patchChildren(sections, freshSections);
  };

  const tick = async () => {
    if (enabled && !document.hidden && !isInUse()) await refresh().catch(() => (failed = true));
    render();
    setTimeout(tick, Number(main.dataset.refresh));
  };

  button.addEventListener("click", () => {
    enabled = !enabled;
    render();
  });
  button.hidden = false;
  setInterval(render, 1000);
  render();
  setTimeout(tick, Number(main.dataset.refresh));
}

/**
 * @param {KeyboardEvent} event
 * @returns {void}
 */
function handleShortcut(event) {
  const { key, target } = event;
  if (event.ctrlKey || event.metaKey || event.altKey || !(target instanceof HTMLElement)) return;
  if (key === "Escape") target.blur();
  if (target.matches("input:not([type=checkbox]), select")) return;
  if (key === "/") {
    event.preventDefault();
    document.getElementById("search")?.focus();
  } else if (key === "j" || key === "k") {
    const rows = [...document.querySelectorAll("tbody tr:has(a), .timeline li")];
    const index = rows.findIndex((row) => row.contains(target));
    rows[index + (key === "j" ? 1 : -1)]?.querySelector("a")?.focus();
  } else if (/^[1-9]$/.test(key)) {
    const section = document.querySelector(`.sections [aria-keyshortcuts="${key}"]`);
    if (section instanceof HTMLElement) section.click();
  }
}

let submittedAt = -Infinity;

/**
 * A relay applies a change once, but a load balancer may pass the second request to another relay.
 * @param {SubmitEvent} event
 * @returns {void}
 */
function ignoreDoubleClick(event) {
  if (!(event.target instanceof HTMLFormElement) || event.target.method !== "post") return;
  if (event.timeStamp - submittedAt < DOUBLE_CLICK_MS) event.preventDefault();
  else submittedAt = event.timeStamp;
}

/**
 * Signs in with a link that ends in `#name=…&token=…`. A browser sends that part of an address to no server.
 * @returns {void}
 */
function signInFromLink() {
  const fields = new URLSearchParams(location.hash.slice(1));
  if (!fields.has("token")) return;
  history.replaceState(null, "", location.pathname + location.search);

  const form = document.forms.namedItem("login");
  if (!form) return;
  for (const input of form.querySelectorAll("input")) input.value = fields.get(input.name) ?? "";
  form.requestSubmit();
}

document.addEventListener("submit", ignoreDoubleClick);
document.addEventListener("keydown", handleShortcut);
document.addEventListener("DOMContentLoaded", () => {
  signInFromLink();
  document.getElementById("theme")?.addEventListener("click", switchTheme);
  const main = document.querySelector("main");
  const live = document.getElementById("live");
  if (main?.dataset.refresh && live) refreshLive(main, live);

  // A progress page names its form `batch` if the next batch should be submitted without a click.
  const batch = document.forms.namedItem("batch");
  if (batch) {
    const timer = setTimeout(() => batch.requestSubmit(), BATCH_DELAY_MS);
    batch.querySelector("a")?.addEventListener("click", () => clearTimeout(timer));
  }
});
