"""An acquirer's host that shares no code with Kessai, and differs from its default profile.

Its frames have a four-digit length, a header and a trailer, and its bitmaps are hexadecimal. It
assigns its own RRNs, adds a private field 127, and finds a reversal's payment only by field 90.
"""

import asyncio

TOPOLOGY_KEYS = """
unique_trace = true
local_time = true
framing = { length_bytes = 4, length_encoding = "ascii", header = "49534F", trailer = "03" }
encoding = { bitmap = "hex" }
network = { sign_on = "801", sign_off = "802", echo = "831" }
fields = [
  { number = 18, length = 4, value = "5411" },
  { number = 32, prefix = 2, value = "987654" },
  { number = 127, prefix = 6 },
]
"""

LOST_AMOUNT = 777
"""It charges this amount without a response."""

FIXED = {3: 6, 4: 12, 7: 10, 11: 6, 12: 6, 13: 4, 18: 4, 37: 12, 38: 6, 39: 2, 41: 8, 42: 15}
FIXED |= {49: 3, 70: 3, 90: 42}
PREFIXES = {32: 2, 48: 3, 63: 3, 127: 6}


def build_frame(message_type, fields):
    bits = "".join("1" if number in fields or number == 1 else "0" for number in range(1, 129))
    text = f"ISO{message_type}{int(bits, 2):032X}"
    for number, value in sorted(fields.items()):
        text += (str(len(value)).zfill(PREFIXES[number]) if number in PREFIXES else "") + value
    return f"{len(text) + 1:04d}{text}\x03".encode("ascii")


def parse_body(body):
    text = body.decode("ascii")
    assert (text[:3], text[-1]) == ("ISO", "\x03")
    digits = 32 if text[7] >= "8" else 16
    bits = f"{int(text[7 : 7 + digits], 16):0{4 * digits}b}"
    rest, fields = text[7 + digits : -1], {}
    for number in (index + 1 for index, bit in enumerate(bits) if index and bit == "1"):
        start = PREFIXES.get(number, 0)
        end = start + (int(rest[:start]) if start else FIXED[number])
        fields[number], rest = rest[start:end], rest[end:]
    assert not rest
    return text[3:7], fields


class OtherHost:
    """`charges` has the net yen of each payment, by the value that field 90 must have for it."""

    def __init__(self):
        self.charges, self.traces, self.writers = {}, [], []

    async def serve(self, reader, writer):
        self.writers.append(writer)
        try:
            while True:
                length = int(await reader.readexactly(4))
                message_type, fields = parse_body(await reader.readexactly(length))
                if response := self._decide(message_type[:3], fields):
                    kept = {number: fields[number] for number in (11, 41, 70) if number in fields}
                    response_type = f"{int(message_type[:3]) + 1:03d}0"
                    writer.write(b"0000" + build_frame(response_type, kept | response))
        except OSError, asyncio.IncompleteReadError:
            writer.close()

    def _decide(self, message_class, fields):
        if message_class == "080":
            return {39: "00" if fields[70] in ("801", "831") else "12"}
        if not fields.keys() >= {12, 13, 18, 32, 41}:
            return {39: "30"}
        amount = int(fields[4])
        if message_class == "020":
            self.traces.append((fields[11], fields[41]))
            self.charges[f"0200{fields[11]}{fields[7]}{int(fields[32]):011d}{0:011d}"] = amount
            rrn = f"6360{len(self.charges):08d}"
            approval = {4: fields[4], 7: "0101000000", 37: rrn, 38: "H00001", 39: "00", 127: "x"}
            return None if amount == LOST_AMOUNT else approval
        if fields[90] not in self.charges:
            return {39: "25"}
        remainder = self.charges[fields[90]] - amount if message_class == "022" else 0
        self.charges[fields[90]] = remainder
        return {39: "00"}
