// An HTTP service that builds reports. Any number of instances may run, but only one of them builds
// a given report at a time.
//
//     node report-service.mjs 8080
//     curl -X POST 'http://127.0.0.1:8080/reports?customer=ACME/Europe'

import { createServer } from "node:http";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";

import { Client, LockHeld, LockLost, lockName, OarlockError } from "oarlock";

/** Returns the server. The client and the work are parameters, so that tests can replace them. */
export function createService(client, buildReport) {
  return createServer(async (request, response) => {
    const respond = (status, text) => response.writeHead(status).end(`${text}\n`);
    const customer = new URLSearchParams(request.url.split("?")[1]).get("customer");
    if (request.method !== "POST" || !customer) {
      return respond(400, "usage: POST /reports?customer=NAME");
    }
    try {
      const name = lockName("reports/", customer);
      const options = { ttl: "15s", reason: "building the report" };
      respond(200, await client.lock(name, options, (lock) => buildReport(customer, lock)));
    } catch (error) {
      if (error instanceof LockHeld) {
        respond(409, `${error.owners.join(", ")} is already building this report`);
      } else if (error instanceof LockLost) {
        respond(503, `the build was interrupted: ${error.reason ?? "the lock expired"}`);
      } else {
        console.error(error);
        respond(error instanceof OarlockError ? 503 : 500, "the report could not be built");
      }
    }
  });
}

async function buildReport(customer, { ended, token }) {
  await sleep(500, null, { signal: ended }); // Real work passes the fencing token to its database.
  return `built the report of ${customer} with fencing token ${token}`;
}

if (import.meta.url === pathToFileURL(process.argv[1]).href) {
  const server = createService(new Client(), buildReport);
  server.listen(Number(process.argv[2] ?? 8080), "127.0.0.1");
  // Running requests finish and release their locks. Then nothing keeps the process alive.
  process.once("SIGTERM", () => server.close());
}
