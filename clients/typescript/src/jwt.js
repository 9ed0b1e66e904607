// Finds JSON Web Tokens in text, to extract them from settings and to keep them out of messages.

"use strict";

/**
 * Three base64url segments, of which the first encodes a JSON object at least as long as
 * `{"alg":"none"}`. The group is missing if no segments follow, which keeps the search linear.
 */
const CANDIDATE = /e(?:yJ|yA|wo|w0)[\w-]{16,}(\.[\w-]*\.[\w-]*)?/g;

/**
 * Returns each JWT in the text.
 * @param {string} text
 */
function findJwts(text) {
  return [...text.matchAll(CANDIDATE)].flatMap(([whole, rest]) => rest ? [whole] : []);
}

/**
 * Replaces each JWT in the text with `[JWT]`.
 * @param {string} text
 */
function maskJwts(text) {
  return text.replace(CANDIDATE, (whole, rest) => rest ? "[JWT]" : whole);
}

module.exports = { findJwts, maskJwts };
