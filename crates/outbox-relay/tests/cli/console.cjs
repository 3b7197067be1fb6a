// Drives the console for console.rs, which prepares the events and checks the database afterwards.
"use strict";

const assert = require("node:assert/strict");
const { chromium } = require("playwright-core");

/** @typedef {import("playwright-core").Page} Page */

const [origin, stuckId, markup] = process.argv.slice(2);

/** Longer than the slowest live refresh. */
const TIMEOUT_MS = 90_000;

/** Keeps a fast machine below the relay's limit of 10 requests per second. */
const ACTION_INTERVAL_MS = 100;

/**
 * Waits for a text, then checks that no field was rendered as markup.
 * @param {Page} page
 * @param {string} text
 * @param {string} [selector]
 * @returns {Promise<void>}
 */
async function see(page, text, selector = "main") {
  await page.locator(selector, { hasText: text }).first().waitFor();
  await page.waitForLoadState();
  assert.equal(await page.locator("mark").count(), 0);
}

/**
 * @param {Page} page
 * @param {string} name
 * @returns {Promise<void>}
 */
async function follow(page, name) {
  // Unlike a click, a key press cannot miss when a live refresh moves the link.
  const loaded = page.waitForEvent("load");
  await Promise.all([loaded, page.getByRole("link", { name, exact: true }).first().press("Enter")]);
}

/**
 * Opens a confirmation page, gives a reason and submits it.
 * @param {Page} page
 * @param {string} link
 * @param {string} button
 * @returns {Promise<void>}
 */
async function confirm(page, link, button) {
  await follow(page, link);
  await see(page, button, "h1");
  await page.getByLabel("Reason").fill(markup);
  await page.getByRole("button", { name: button }).click();
}

/**
 * @param {Page} page
 * @param {string} token
 * @returns {Promise<void>}
 */
async function signIn(page, token) {
  await see(page, "Sign in", "h1");
  await page.getByLabel("Your name").fill(markup);
  await page.getByLabel("Token").fill(token);
  await page.getByRole("button", { name: "Sign in" }).click();
}

/**
 * Submits the forms that change data, with the page's session, and expects each to be refused.
 * @param {Page} page
 * @param {Record<string, string>} headers
 * @param {number} status
 * @param {RegExp} message
 * @returns {Promise<void>}
 */
async function expectRefusal(page, headers, status, message) {
  const now = new Date().toISOString();
  for (const path of [`change?action=discard&before=${now}`, "routes/change?action=pause&route=orders"]) {
    // A fresh connection each time, because the relay closes idle ones.
    const options = { headers: { ...headers, connection: "close" } };
    const response = await page.request.post(`${origin}/ui/${path}&reason=test`, options);
    assert.equal(response.status(), status);
    assert.match(await response.text(), message);
  }
}

/**
 * @param {Page} page
 * @returns {Promise<void>}
 */
async function browseAsReader(page) {
  const response = await page.goto(`${origin}/ui/dead-letters?${new URLSearchParams({ aggregate_id: markup })}`);
  assert.match(response?.headers()["content-security-policy"] ?? "", /default-src 'none'/);
  await expectRefusal(page, { origin }, 401, /Sign in/);
  await signIn(page, "incorrect-0123456789");
  await see(page, "The token is not valid");
  await signIn(page, "reader-0123456789");
  await see(page, "2,101 matching events");
  assert.equal(await page.locator("input[name=aggregate_id]").inputValue(), markup);
  assert.equal(await page.locator("a[href*='change?']").count(), 0);
  await expectRefusal(page, { origin }, 403, /read-only/);

  await page.locator("td[data-label=Event] a").first().click();
  for (const part of ["h1", ".notice", ".facts", ".timeline", "[aria-label=Payload] pre", "[aria-label=Headers]"]) {
    await see(page, markup, part);
  }
  await see(page, "Truncated");
  await page.getByRole("button", { name: "Sign out" }).click();
}

/**
 * @param {Page} page
 * @returns {Promise<void>}
 */
async function recoverStuckEvent(page) {
  await see(page, "1 blocked event");
  await see(page, markup, "[aria-label=Relays]");
  await page.keyboard.press("/");
  await page.keyboard.insertText(stuckId);
  await page.keyboard.press("Enter");
  await see(page, "Behind a failing event", ".notice");
  await see(page, "<mark>no</mark>", ".notice");
  await follow(page, "Open the failing event");
  await confirm(page, "Skip", "Skip 1 event");
  await see(page, "1 event skipped");
  await follow(page, "View event");

  // This tab is never reloaded, so only live refresh can show the delivery.
  const other = await page.context().newPage();
  await other.goto(page.url());
  await confirm(other, "Redrive", "Redrive 1 event");
  await see(other, "1 event redriven");
  await other.close();
  await see(page, "The broker acknowledged it", ".notice");
}

/**
 * @param {Page} page
 * @returns {Promise<void>}
 */
async function pauseAndResume(page) {
  await follow(page, "Routes");
  await confirm(page, "Pause", "Pause route");
  await see(page, "Paused", ".badge");
  await see(page, markup, "td");
  await confirm(page, "Resume", "Resume route");
  await see(page, "Delivering", ".badge");
}

/**
 * @param {Page} page
 * @returns {Promise<void>}
 */
async function discardOneReason(page) {
  await follow(page, "Dead letters");
  await follow(page, markup);
  await confirm(page, "Discard matching", "Discard 2,100 events");
  await see(page, "2,100 events discarded");
  await follow(page, "Audit log");
  for (const column of ["Action", "Actor", "Reason"]) await see(page, markup, `td[data-label=${column}]`);
}

/** @returns {Promise<void>} */
async function main() {
  const browser = await chromium.launch({
    executablePath: process.env.OUTBOX_TEST_CHROMIUM,
    // Playwright turns background networking off; in addition, no other host resolves.
    args: ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server", "--disable-gpu"],
    slowMo: ACTION_INTERVAL_MS,
  });
  const context = await browser.newContext();
  context.setDefaultTimeout(TIMEOUT_MS);
  /** @type {string[]} */
  const problems = [];
  context.on("weberror", (error) => problems.push(error.error().message));
  context.on("console", (message) => /Content.Security.Policy/.test(message.text()) && problems.push(message.text()));
  context.on("request", (request) => request.url().startsWith(`${origin}/ui/`) || problems.push(request.url()));
  const page = await context.newPage();
  try {
    await browseAsReader(page);
    await signIn(page, "operator-0123456789");
    await recoverStuckEvent(page);
    await expectRefusal(page, { origin: "null" }, 403, /did not come from this console/);
    await pauseAndResume(page);
    await discardOneReason(page);
    assert.deepEqual(problems, []);
  } catch (error) {
    console.error(page.url(), problems, await page.locator("body").innerText());
    throw error;
  } finally {
    await browser.close();
  }
}

main();
