// A Kessai client that finds the leader, and retries with the same idempotency key (docs/api.md).
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const ATTEMPT_TIMEOUT_MS = 2000; // the longest wait for a hung node
const MIN_ATTEMPT_MS = 100; // no round starts with less time left
const CHANNEL_OPTIONS = {
  "grpc.ssl_target_name_override": "kessai.internal", // every node's certificate has this name
  "grpc.enable_http_proxy": 0,
  "grpc.max_reconnect_backoff_ms": 1000,
  "grpc.keepalive_time_ms": 2000,
  "grpc.keepalive_timeout_ms": 2000,
};
// Any other status may come from the transport or a proxy, after the request was delivered.
const REFUSALS = new Set([
  grpc.status.ALREADY_EXISTS,
  grpc.status.FAILED_PRECONDITION,
  grpc.status.INVALID_ARGUMENT,
  grpc.status.NOT_FOUND,
  grpc.status.OUT_OF_RANGE,
  grpc.status.PERMISSION_DENIED,
  grpc.status.UNAUTHENTICATED,
  grpc.status.UNIMPLEMENTED,
]);

const types = loadSync(["settlement.proto", "status.proto"], {
  includeDirs: [".", "../.."].map((path) => join(import.meta.dirname, path)),
  keepCase: true,
  longs: String, // an int64 may not fit a Number
  enums: String,
  defaults: true,
});
const { Settlement } = grpc.loadPackageDefinition(types).kessai.settlement.v1;

/** The request charged nothing. */
export class NotSettledError extends Error {}

/** The request may have been settled. Send it again unchanged, never with a new STAN or date. */
export class OutcomeUnknownError extends Error {}

/** The business date is archived, so no retry can help. Only the centre can tell the outcome. */
export class ArchivedError extends OutcomeUnknownError {}

export class Client {
  #stubs;
  #leader;

  /** `addresses` lists every node of both sites. `tls` is the directory of a client certificate. */
  constructor(addresses, tls) {
    const files = ["cluster-ca.pem", "client-key.pem", "client-cert.pem"];
    const credentials = grpc.credentials.createSsl(...files.map((name) => readFileSync(join(tls, name))));
    // One channel per node: grpc-js has no health checking, so it cannot pick the leader itself.
    this.#stubs = new Map(addresses.map((each) => [each, new Settlement(each, credentials, CHANNEL_OPTIONS)]));
    this.#leader = addresses[0];
  }

  /**
   * Returns the SettleReply, which may be a decline. Throws NotSettledError or OutcomeUnknownError.
   * Store `request` durably first. Set `resume` if an earlier call or process may have sent it.
   * A reply with `replayed` is the original one, even if the payment was reversed since.
   */
  async settle(request, { resume = false, timeoutMs = 30_000 } = {}) {
    request = structuredClone(request); // a retry must not see the caller's later changes
    if (!request || typeof request !== "object") throw new NotSettledError("the request is not an object");
    checkIntegers(request);
    const giveUpAt = performance.now() + timeoutMs;
    const remainingMs = () => Math.max(0, giveUpAt - performance.now());
    let mayHaveSettled = resume;
    let cause; // the address and error of the last failure
    const giveUp = () => {
      const Failure = mayHaveSettled ? OutcomeUnknownError : NotSettledError;
      return new Failure(`${cause.address}: ${cause.error.message}`, { cause: cause.error });
    };

    // A round tries each node at most once, so that a stale hint cannot hide the real leader.
    for (let backoffMs = 50; ; backoffMs = Math.min(2 * backoffMs, 1000)) {
      const untried = new Set([this.#leader, ...this.#stubs.keys()]);
      let failure;
      while (untried.size > 0) {
        const address = untried.has(failure?.leader) ? failure.leader : [...untried][0];
        untried.delete(address);
        try {
          const reply = await this.#attempt(address, request, Math.min(ATTEMPT_TIMEOUT_MS, remainingMs()));
          this.#leader = address;
          return reply;
        } catch (error) {
          failure = classify(error);
          // An error describes one attempt. An earlier attempt may still take effect.
          mayHaveSettled ||= failure.outcomeUnknown;
          cause = { address, error };
          if (failure.isArchived) throw new ArchivedError(error.details, { cause: error });
          if (!failure.retryable || remainingMs() <= failure.retryAfterMs) throw giveUp();
          if (error.code === grpc.status.RESOURCE_EXHAUSTED) break; // overload: back off instead of moving on
        }
      }
      // An attempt at the deadline could only time out, which would hide the cause.
      const delayMs = failure.retryAfterMs + backoffMs * Math.random();
      if (remainingMs() < delayMs + MIN_ATTEMPT_MS) throw giveUp();
      await sleep(delayMs);
    }
  }

  close() {
    // stub.close() and grpc.closeClient(stub) would both call the RPC named Close.
    for (const stub of this.#stubs.values()) grpc.Client.prototype.close.call(stub);
  }

  #attempt(address, request, timeoutMs) {
    return new Promise((resolve, reject) => {
      const options = { deadline: Date.now() + timeoutMs };
      this.#stubs.get(address).Settle(request, options, (error, reply) => (error ? reject(error) : resolve(reply)));
    });
  }
}

/** protobuf.js would silently truncate a fraction, and wrap a number that is too large. */
function checkIntegers(request) {
  for (const [name, value, limit] of [
    ["amount_minor", request.amount_minor, 2 ** 53],
    ["dcc.card_amount_minor", request.dcc?.card_amount_minor, 2 ** 53],
    ["business_date", request.business_date, 2 ** 31],
    ["stan", request.stan, 2 ** 31],
  ]) {
    if (!/^-?\d+$/.test(String(value ?? 0)) || Math.abs(Number(value)) >= limit) {
      throw new NotSettledError(`${name} is not an integer, or is too large`);
    }
  }
}

/** Reads the node's advice. Without any, only a refusal shows that the attempt had no effect. */
function classify(error) {
  const mayHaveArrived = error.code !== undefined && !REFUSALS.has(error.code); // no code: closed
  const advice = statusDetail(error, "kessai.settlement.v1.RetryAdvice");
  const delay = statusDetail(error, "google.rpc.RetryInfo")?.retry_delay;
  return {
    retryable: advice?.retry_same_key ?? mayHaveArrived,
    outcomeUnknown: advice?.outcome_unknown ?? mayHaveArrived,
    isArchived: advice?.outcome_unknown && statusDetail(error, "google.rpc.ErrorInfo")?.reason === "ARCHIVED",
    leader: advice?.leader_endpoint,
    retryAfterMs: delay ? delay.seconds * 1000 + delay.nanos / 1e6 : 0,
  };
}

function statusDetail(error, name) {
  const [status] = error.metadata?.get("grpc-status-details-bin") ?? [];
  const details = status ? types["google.rpc.Status"].deserialize(status).details : [];
  const detail = details.find((each) => each.type_url.endsWith(`/${name}`));
  return detail && types[name].deserialize(detail.value);
}
