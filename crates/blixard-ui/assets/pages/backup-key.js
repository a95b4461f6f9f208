// Makes the key that encrypts backups, in the format of `age`: 32 random bytes as Bech32 (BIP 173).

const PREFIX = "age-secret-key-";
const LETTERS = "qpzry9x8gf2tvdw0s3jn54khce6mua7l";
const GENERATOR = [0x3b6a57b2, 0x26508e6d, 0x1ea119fa, 0x3d4233dd, 0x2a1462b3];

/** @param {number[]} digits */
const remainder = (digits) =>
  digits.reduce(
    (sum, digit) =>
      GENERATOR.reduce(
        (next, part, bit) => ((sum >> (25 + bit)) & 1 ? next ^ part : next),
        ((sum & 0x1ffffff) << 5) ^ digit,
      ),
    1,
  );

export function newKey() {
  // 51 digits of five bits, and one with the last bit.
  const digits = [...crypto.getRandomValues(new Uint8Array(52))].map((byte, index) => byte & (index < 51 ? 31 : 16));
  const codes = [...PREFIX].map((letter) => letter.charCodeAt(0));
  const sum =
    remainder([...codes.map((code) => code >> 5), 0, ...codes.map((code) => code & 31), ...digits, 0, 0, 0, 0, 0, 0]) ^
    1;
  const check = [25, 20, 15, 10, 5, 0].map((shift) => (sum >> shift) & 31);
  return `${PREFIX}1${[...digits, ...check].map((digit) => LETTERS[digit]).join("")}`.toUpperCase();
}
