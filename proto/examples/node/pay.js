// Settles the requests on standard input, one JSON object per line, and prints each result.
// The input is the durable record: it fixes each STAN and date, so a second run charges nothing twice.
import { createInterface } from "node:readline";
import { parseArgs } from "node:util";

import { ArchivedError, Client, NotSettledError, OutcomeUnknownError } from "./client.js";

const USAGE = "usage: node pay.js --tls DIRECTORY [--resume] [--timeout-ms N] HOST:PORT... < REQUESTS";

function exitOnError(action) {
  try {
    return action();
  } catch (error) {
    console.error(`${error.message}\n${USAGE}`);
    process.exit(2);
  }
}

const { values, positionals: addresses } = exitOnError(() =>
  parseArgs({
    allowPositionals: true,
    options: { tls: { type: "string" }, resume: { type: "boolean" }, "timeout-ms": { type: "string" } },
  }),
);
const options = { resume: values.resume, timeoutMs: Number(values["timeout-ms"] ?? 30_000) };
const hasAddresses = addresses.length > 0 && addresses.every((each) => /.:\d+$/.test(each));
if (!values.tls || !hasAddresses || !(options.timeoutMs > 0)) {
  console.error(USAGE);
  process.exit(2);
}

const client = exitOnError(() => new Client(addresses, values.tls));
try {
  for await (const line of createInterface({ input: process.stdin })) {
    if (!line.trim()) continue;
    const request = JSON.parse(line);
    const { idempotency_key, outcome, rrn, replayed } = await client.settle(request, options);
    console.log(JSON.stringify({ idempotency_key, outcome, rrn, replayed }));
  }
} catch (error) {
  if (error instanceof OutcomeUnknownError) {
    const input = error instanceof ArchivedError ? "the lines after that request" : "the same input";
    console.error(`outcome unknown: ${error.message}\nRun this again with ${input} and --resume.`);
    process.exitCode = 3;
  } else if (error instanceof NotSettledError || error instanceof SyntaxError) {
    console.error(`not settled: ${error.message}`);
    process.exitCode = 2;
  } else {
    throw error;
  }
} finally {
  client.close();
}
// A TLS handshake with a hung node outlives close(), and would keep the process running.
process.stdout.write("", () => process.exit());
