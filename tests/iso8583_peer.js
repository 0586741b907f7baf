// An acquirer made with the npm library iso_8583 and its default field definitions.
// It listens on the loopback port in its argument, and prints each received message as JSON.
const net = require("node:net");
const Iso8583 = require("iso_8583");

const REQUIRED_FIELDS = `${__dirname}/required-fields.json`;
const REPEATED_FIELDS = [3, 4, 7, 11, 37, 41, 42, 49, 70];
const DECLINED_AMOUNT = "000000000051";

function encode(fields) {
  const frame = new Iso8583(fields).getBufferMessage();
  if (!Buffer.isBuffer(frame)) throw new Error(`cannot encode: ${JSON.stringify(frame)}`);
  return frame;
}

function respond(socket, frame) {
  const fields = new Iso8583().getIsoJSON(frame);
  const isValid = new Iso8583({ ...fields }, {}, REQUIRED_FIELDS).validateMessage() === true;
  console.log(JSON.stringify({ fields, isValid }));
  if (fields[0] === "0810") return;
  // The library's table of response types lacks network management.
  const type = fields[0] === "0800" ? "0810" : new Iso8583(fields).getResMTI();
  const response = { 0: type, 39: "00" };
  for (const number of REPEATED_FIELDS) if (fields[number]) response[number] = fields[number];
  if (fields[4] === DECLINED_AMOUNT) response[39] = "51";
  else if (/^0[12]0/.test(fields[0])) response[38] = "NPM123";
  // Fields that Kessai does not use.
  Object.assign(response, { 15: "1123", 32: "123456", 44: "extra data", 100: "654321" });
  socket.write(encode(response));
  if (fields[70] === "001") socket.write(encode({ 0: "0800", 11: "000077", 70: "301" }));
}

net
  .createServer((socket) => {
    let received = Buffer.alloc(0);
    socket.on("error", () => socket.destroy());
    socket.on("data", (data) => {
      received = Buffer.concat([received, data]);
      while (received.length >= 2 && received.length >= 2 + received.readUInt16BE()) {
        const end = 2 + received.readUInt16BE();
        respond(socket, received.subarray(0, end));
        received = received.subarray(end);
      }
    });
  })
  .listen(Number(process.argv[2]), "127.0.0.1");
