// Credit card sales for k6 1.2 or later, at a fixed rate or from a fixed number of callers.
// README.md in this folder describes the environment variables and the thresholds.
import { sleep } from "k6";
import { Counter } from "k6/metrics";
import grpc from "k6/net/grpc";

const SETTLE = "kessai.settlement.v1.Settlement/Settle";
const INQUIRE = "kessai.settlement.v1.Settlement/Inquire";
const ATTEMPT = { timeout: "2s" }; // the longest wait for a hung node
const MAX_STAN = 999_999;
// Without the node's advice, these statuses come from the transport.
const RETRYABLE = [grpc.StatusUnavailable, grpc.StatusDeadlineExceeded, grpc.StatusCanceled, grpc.StatusInternal, grpc.StatusUnknown];

function required(name) {
  if (!__ENV[name]) throw new Error(`set ${name}, as described in the README.md beside this script`);
  return __ENV[name];
}

function wholeNumber(name, fallback) {
  if (__ENV[name] === undefined) return fallback;
  if (!/^[1-9]\d*$/.test(__ENV[name])) throw new Error(`${name} must be a whole number above 0`);
  return Number(__ENV[name]);
}

const addresses = required("ADDRESSES").split(",").map((each) => each.trim());
const rate = wholeNumber("RATE");
const callers = wholeNumber("CALLERS", 100);
const duration = `${wholeNumber("DURATION_S", 30)}s`;
const retryMs = wholeNumber("RETRY_S", 12) * 1000;
const maxP99Ms = wholeNumber("MAX_P99_MS");
const read = (name) => open(`${required("KESSAI_TLS")}/${name}`);
const connection = {
  ...ATTEMPT,
  authority: "kessai.internal", // every node's certificate has this name
  tls: { cacerts: [read("cluster-ca.pem")], cert: read("client-cert.pem"), key: read("client-key.pem") },
};

const executor = rate
  ? { executor: "constant-arrival-rate", rate, preAllocatedVUs: callers }
  : { executor: "constant-vus", vus: callers };
export const options = {
  // The graceful stop outlasts a sale's retries, so that every sale is counted.
  scenarios: { sales: { ...executor, duration, gracefulStop: `${retryMs + 10_000}ms` } },
  setupTimeout: `${retryMs + 10_000}ms`,
  summaryTrendStats: ["med", "p(95)", "p(99)", "max"],
  thresholds: {
    iterations: ["count>0"],
    failed_sales: ["count==0"],
    dropped_iterations: ["count==0"],
    iteration_duration: maxP99Ms ? [`p(99)<=${maxP99Ms}`] : [],
  },
};

const failedSales = new Counter("failed_sales");
const retries = new Counter("retries");
const client = new grpc.Client();
client.load([".", "../.."], "settlement.proto", "details.proto");

// Each virtual user has its own copy of this state, and acts as one terminal.
let address; // the presumed leader
let connectedTo;
let turn = 0;
let hasLoggedFailure = false;
const sale = {
  merchant_id: __ENV.MERCHANT ?? "M0001",
  terminal_id: newTerminalId(),
  business_date: Number(new Date(Date.now() + 9 * 3600_000).toISOString().slice(0, 10).replaceAll("-", "")), // in Japan
  stan: 0,
  service: "SERVICE_CREDIT",
  type: "TRANSACTION_TYPE_SALE",
  amount_minor: 1200,
  currency: "JPY",
  card_token: "tok-k6-test",
};

/** A random terminal keeps the idempotency keys apart from those of other runs and machines. */
function newTerminalId() {
  const digits = Array.from(crypto.getRandomValues(new Uint8Array(12)), (byte) => (byte % 36).toString(36));
  return `K${digits.join("").toUpperCase()}`;
}

function attempt(method, request) {
  if (connectedTo !== address) {
    client.close();
    connectedTo = undefined;
    try {
      client.connect(address, connection);
    } catch (error) {
      return { status: grpc.StatusUnavailable, error: { message: error.message } };
    }
    connectedTo = address;
  }
  return client.invoke(method, request, ATTEMPT);
}

/** Returns the reply. Retries the same request, and so the same key, until RETRY_S have passed. */
function call(method, request) {
  const giveUpAt = Date.now() + retryMs;
  for (let backoffMs = 25; ; backoffMs = Math.min(2 * backoffMs, 500)) {
    const response = attempt(method, request);
    if (response.status === grpc.StatusOK) return response.message;

    const detail = (type) => response.error.details?.find((each) => each["@type"].endsWith(type));
    const advice = detail(".RetryAdvice");
    const isArchived = detail(".ErrorInfo")?.reason === "ARCHIVED"; // this machine's date is wrong
    const retryable = advice ? advice.retrySameKey && !isArchived : RETRYABLE.includes(response.status);
    const delayMs = 1000 * parseFloat(detail(".RetryInfo")?.retryDelay ?? 0) + backoffMs * Math.random();
    if (!retryable || Date.now() + delayMs >= giveUpAt) throw new Error(`${address}: ${response.error.message}`);
    if (response.status !== grpc.StatusResourceExhausted) {
      address = advice?.leaderEndpoint || addresses[++turn % addresses.length];
    }
    retries.add(1);
    sleep(delayMs / 1000);
  }
}

/** Finds the leader before the load starts: no other node answers an inquiry. */
export function setup() {
  address = addresses[0];
  call(INQUIRE, { merchant_id: sale.merchant_id, idempotency_key: `${sale.terminal_id}.${sale.business_date}.000001.0200` });
  return address;
}

export default function (leader) {
  address ??= leader;
  if (++sale.stan > MAX_STAN) Object.assign(sale, { terminal_id: newTerminalId(), stan: 1 });
  try {
    const reply = call(SETTLE, sale);
    if (reply.outcome !== "OUTCOME_APPROVED") throw new Error(`declined with code ${reply.responseCode}: ${reply.reason}`);
  } catch (error) {
    failedSales.add(1);
    if (!hasLoggedFailure) console.error(`terminal ${sale.terminal_id}, STAN ${sale.stan}: ${error.message}`);
    hasLoggedFailure = true;
  }
}
