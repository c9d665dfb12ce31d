//! Unsigned LEB128 varints. Only the shortest encoding of a number is accepted, so the encoding is canonical.

/// The maximum encoded size of a `u64`.
pub const BYTES_MAX: usize = 10;

/// Appends the encoding of `number` to `out`.
pub fn put(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Consumes a varint from the front of `input`. Returns `None` if it is truncated, overflows or is not
/// canonical.
pub fn take(input: &mut &[u8]) -> Option<u64> {
    let mut number = 0_u64;
    for (at, byte) in input.iter().take(BYTES_MAX).enumerate() {
        let bits = u64::from(byte & 0x7f);
        if at == BYTES_MAX - 1 && bits > 1 {
            return None;
        }
        number |= bits << (7 * at);
        if byte & 0x80 == 0 {
            let minimal = *byte != 0 || at == 0;
            *input = &input[at + 1..];
            return minimal.then_some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn number_round_trips(number: u64, rest: [u8; 3]) {
            let mut bytes = Vec::new();
            put(&mut bytes, number);
            bytes.extend_from_slice(&rest);
            let mut input = &bytes[..];
            prop_assert_eq!(take(&mut input), Some(number));
            prop_assert_eq!(input, &rest[..]);
        }

        #[test]
        fn only_canonical_encodings_decode(bytes in prop::collection::vec(any::<u8>(), 0..12)) {
            let mut input = &bytes[..];
            if let Some(number) = take(&mut input) {
                let mut encoded = Vec::new();
                put(&mut encoded, number);
                prop_assert_eq!(&encoded[..], &bytes[..bytes.len() - input.len()]);
            }
        }
    }
}
