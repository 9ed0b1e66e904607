// Normalizes PEM certificates and keys.
//
// Editors, JSON secrets and CI variables alter line endings, sometimes into the two characters
// `\n`. OpenSSL then finds no PEM section. Error messages never include the content, which may be a
// key.

import { X509Certificate } from "node:crypto";
import { createSecureContext } from "node:tls";

import { SettingsError } from "./errors.js";

/** The start of a PEM section. It distinguishes inline PEM from a file path in a setting. */
export const MARKER = "-----BEGIN ";
const SECTION = /-----BEGIN ([^-]+)-----([^]*?)-----END \1-----/g;

/** @typedef {{ shown: string, text: string }} Source PEM content, and its name for messages. */

/**
 * Extracts the PEM sections of the text, and reformats them for OpenSSL.
 * @param {string} text
 */
export function cleanPem(text) {
  const sections = text.replace(/\\+[nr]/g, "\n").matchAll(SECTION);
  return Array.from(sections, ([, label, content = ""]) => {
    const lines = content.replace(/[\s\ufeff]/g, "").match(/.{1,64}/g) ?? [];
    return [`${MARKER}${label}-----`, ...lines, `-----END ${label}-----`, ""].join("\n");
  });
}

/**
 * Builds the TLS context from a CA and an optional client certificate.
 * @param {Source} ca
 * @param {Source} [cert]
 * @param {Source} [key]
 */
export function secureContext(ca, cert, key) {
  const authorities = cleanPem(ca.text);
  if (authorities.length === 0 || !authorities.every(isCertificate)) {
    throw new SettingsError(`${ca.shown} holds no certificate in PEM`);
  }
  if (cert === undefined || key === undefined) {
    return createSecureContext({ ca: authorities, minVersion: "TLSv1.3" });
  }
  const files = `${cert.shown} and ${key.shown}`;
  if (key.text.includes("ENCRYPTED")) {
    throw new SettingsError(
      `${files}: the key is encrypted, and a client asks for no password; save it without one: ` +
        "openssl pkey -in OLD -out NEW",
    );
  }
  const [certificates, keys] = [cleanPem(cert.text), cleanPem(key.text)];
  // Node would silently continue without a certificate.
  if (certificates.length === 0 || keys.length === 0) {
    throw new SettingsError(`${files} are no certificate and key in PEM`);
  }
  try {
    return createSecureContext({
      ca: authorities,
      cert: certificates.join(""),
      key: keys.join(""),
      minVersion: "TLSv1.3",
    });
  } catch (error) {
    const { message } = /** @type {Error} */ (error);
    throw new SettingsError(`${files} are no certificate and key: ${message}`);
  }
}

/** @param {string} section */
function isCertificate(section) {
  try {
    return new X509Certificate(section).subject !== null;
  } catch {
    return false;
  }
}
