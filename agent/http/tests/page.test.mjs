// Tests the status page's script. Run it with `node --test agent/http/tests/page.test.mjs`.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { runInNewContext } from "node:vm";

const NAMED = "0123456789abcdef0123456789abcdef";
const UNNAMED = "fedcba9876543210fedcba9876543210";
const MD5 = "d41d8cd98f00b204e9800998ecf8427e";

const page = readFileSync(new URL("../src/page.html", import.meta.url), "utf8");
// The script's definitions, without the loops at its end that poll the server.
const definitions = page.slice(page.indexOf('"use strict"'), page.indexOf("\nrepeat("));
const { known, withNames } = runInNewContext(`${definitions}; ({ known, withNames })`, { location: { hash: "" } });
known.set(NAMED, { name: "alpha" }).set(UNNAMED, { name: "" });

test("a member's id becomes its name, or else is shortened", () => {
  assert.equal(withNames(`${NAMED}.2 became a voter`), "alpha became a voter");
  assert.equal(withNames(`lock "k" is held by ${UNNAMED}`), 'lock "k" is held by fedcba98');
});

test("keys and errors stay whole", () => {
  for (const text of [
    `lock "uploads/${MD5}.7" (token 1) was lost`,
    `lock "presence/${NAMED}" (token 1) was lost`,
    `lock "a\\"b/${NAMED}" (token 1) was lost`,
    `job "k" failed on attempt 1: no blob ${MD5}, or ${NAMED}${MD5}`,
  ]) {
    assert.equal(withNames(text), text);
  }
});
