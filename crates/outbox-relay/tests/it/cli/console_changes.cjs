// Applies each bulk change of the console with Back, a reload and a double click, to the events of console_changes.sql.
// The Rust test then checks that each has changed two events, once. Argument: the URL at which the router is mounted.
"use strict";

const assert = require("node:assert/strict");
const { chromium } = require("playwright-core");

/** @typedef {import("playwright-core").Page} Page */

const [base] = process.argv.slice(2);

/** Only guards against hangs, like the limit of every wait in the Rust tests. */
const TIMEOUT_MS = 300_000;

/** Keeps a fast machine below the relay's limit of 10 requests per second. */
const ACTION_INTERVAL_MS = 100;

const CHANGES = [
  { list: "dead-letters", verb: "Discard", result: "discarded" },
  { list: "dead-letters", verb: "Redrive", result: "redriven", route: "orders" },
  { list: "events?state=retrying", verb: "Retry", result: "queued for retry" },
  { list: "events?state=blocked", verb: "Retry", result: "queued for retry" },
  { list: "events?state=blocked", verb: "Skip", result: "skipped" },
  { list: "events?state=scheduled", verb: "Cancel", result: "cancelled" },
  { list: "events?state=pending&unrouted=true", verb: "Discard", result: "discarded" },
  { list: "events?state=published", verb: "Replay", result: "queued for replay", route: "orders" },
];

/**
 * @param {Page} page
 * @param {string} text
 * @returns {Promise<void>}
 */
async function seeHeading(page, text) {
  await page.waitForLoadState();
  assert.equal(await page.locator("h1").innerText(), text);
}

/**
 * Runs an action that loads another page, and waits for that page.
 * @param {Page} page
 * @param {() => Promise<unknown>} action
 * @returns {Promise<void>}
 */
async function navigate(page, action) {
  await Promise.all([page.waitForEvent("load"), action()]);
}

/**
 * @param {Page} page
 * @returns {Promise<string[]>}
 */
function checkedIds(page) {
  return page.locator("[name=selected]:checked").evaluateAll((boxes) => boxes.map((box) => box.value));
}

/**
 * @param {Page} page
 * @param {string[]} ids
 * @returns {Promise<void>}
 */
async function assertListed(page, ids) {
  const listed = await page.locator("form td code").evaluateAll((codes) => codes.map((code) => code.title));
  assert.deepEqual(listed, ids);
}

/**
 * @param {Page} page
 * @param {(typeof CHANGES)[number]} change
 * @returns {Promise<void>}
 */
async function applyToTwoEvents(page, { list, verb, result, route }) {
  await page.goto(`${base}/ui/${list}`);
  for (const row of [0, 2]) await page.getByRole("checkbox").nth(row).check();
  const ids = await checkedIds(page);
  assert.equal(ids.length, 2);

  await navigate(page, () => page.getByRole("button", { name: `${verb} selected` }).click());
  await assertListed(page, ids);
  await page.reload();
  await seeHeading(page, `${verb} 2 events?`);
  await assertListed(page, ids);
  if (route) {
    const recipients = await page.locator("form .notice").innerText();
    assert.deepEqual(recipients.match(/on route \w+/g), [`on route ${route}`]);
  }

  const reason = page.getByLabel("Reason");
  await reason.fill("  ");
  assert.equal(await reason.evaluate((input) => input.checkValidity()), false);
  await reason.fill("test");
  await navigate(page, () => page.getByRole("button", { name: `${verb} 2 events` }).dblclick());
  await seeHeading(page, `2 events ${result}`);

  // A reload can reach another relay, so it must not send the form again.
  assert.equal((await page.reload())?.request().method(), "GET");
  await seeHeading(page, `2 events ${result}`);

  await page.goBack();
  await page.goBack();
  assert.equal(page.url(), `${base}/ui/${list}`);
  for (const id of await checkedIds(page)) assert.ok(ids.includes(id), `a mark has moved to ${id} after "${verb}"`);
}

/**
 * @param {Page} page
 * @returns {Promise<void>}
 */
async function correctFilter(page) {
  const filter = () => navigate(page, () => page.getByRole("button", { name: "Filter" }).click());

  await page.goto(`${base}/ui/events?state=scheduled`);
  await page.getByLabel("Aggregate type").fill(" scheduled ");
  await page.getByLabel("Since").fill("yesterday-ish");
  await filter();
  await seeHeading(page, "Invalid request");

  await page.getByLabel("Since").fill("1d");
  await filter();
  assert.equal(await page.getByLabel("Aggregate type").inputValue(), "scheduled");
  assert.equal(await page.getByRole("checkbox").count(), 4);

  await navigate(page, () => page.keyboard.press("5"));
  await seeHeading(page, "Audit log");
}

/** @returns {Promise<void>} */
async function main() {
  const browser = await chromium.launch({
    executablePath: process.env.OUTBOX_TEST_CHROMIUM,
    // Playwright turns background networking off; in addition, no other host resolves.
    args: ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server", "--disable-gpu"],
    slowMo: ACTION_INTERVAL_MS,
  });
  const page = await browser.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  try {
    await page.goto(`${base}/ui/#name=ada&token=operator-0123456789`, { waitUntil: "commit" });
    await page.getByRole("button", { name: "Sign out" }).waitFor();
    await page.waitForLoadState();
    assert.equal(page.url(), `${base}/ui/`);

    for (const change of CHANGES) await applyToTwoEvents(page, change);
    await correctFilter(page);
  } catch (error) {
    console.error(page.url(), await page.locator("body").innerText());
    throw error;
  } finally {
    await browser.close();
  }
}

main();
