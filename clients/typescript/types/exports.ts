// Fails to compile if the source does not do what its declarations say.

import type * as declared from "oarlock";

import { Client } from "../src/client.js";
import * as errors from "../src/errors.js";
import { fenced, Fences, TokenRefused } from "../src/fence.js";
import { lockName } from "../src/names.js";
import { fencedTransaction, sqlFence } from "../src/sql.js";

export const checked: Omit<typeof declared, "version"> = {
  ...errors,
  Client,
  fenced,
  fencedTransaction,
  Fences,
  lockName,
  sqlFence,
  TokenRefused,
};
