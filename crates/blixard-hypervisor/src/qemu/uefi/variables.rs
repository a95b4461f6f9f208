//! Reads EDK II's store of authenticated variables, and copies them into a store of another size. A guest can write
//! any content.
//!
//! ```text
//! header of the volume | header of the store | variables ... 0xff ... | areas for fault-tolerant writes
//! ```

use std::ops::Range;

/// Position of the length of the volume's header.
const VOLUME_HEADER_LENGTH: Range<usize> = 48..50;
/// Length of the store's header, and the positions of its format and of the store's length in it.
const STORE_HEADER_BYTES: usize = 28;
const STORE_FORMAT: Range<usize> = 0..16;
const STORE_LENGTH: Range<usize> = 16..20;
/// Length of a variable's header, its first bytes, and the positions of its fields.
const VARIABLE_HEADER_BYTES: usize = 60;
const VARIABLE_MARK: [u8; 2] = [0xaa, 0x55];
const STATE: usize = 2;
const NAME_LENGTH: Range<usize> = 36..40;
const VALUE_LENGTH: Range<usize> = 40..44;
/// States of a valid variable. It has the second one while it is being replaced.
const VALID_STATES: [u8; 2] = [0x3f, 0x3e];
/// Content of flash that nothing has written.
const ERASED: u8 = 0xff;
const ALIGNMENT: usize = 4;
/// Size of the file for firmware of 2 MiB.
const SMALL_FILE_BYTES: usize = 128 << 10;
/// Limits of that firmware for one variable, and for all of them. Its store has 56 KiB, and a boot adds some.
const SMALL_VARIABLE_BYTES_MAX: usize = 8 << 10;
const SMALL_TOTAL_BYTES_MAX: usize = 40 << 10;

/// Positions of a valid variable in its file.
struct Variable {
    whole: Range<usize>,
    name: Range<usize>,
}

/// Decodes a little-endian number.
fn number(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .rev()
        .fold(0, |number, byte| number << 8 | usize::from(*byte))
}

/// Returns the format of the store in a file, and the range for its variables.
fn store_in(file: &[u8]) -> Option<(&[u8], Range<usize>)> {
    let start = number(file.get(VOLUME_HEADER_LENGTH)?);
    let header = file.get(start..start + STORE_HEADER_BYTES)?;
    let range = start + STORE_HEADER_BYTES..start + number(&header[STORE_LENGTH]);
    file.get(range.clone())?;
    Some((&header[STORE_FORMAT], range))
}

fn variables(file: &[u8]) -> Vec<Variable> {
    let Some((_, store)) = store_in(file) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    let mut at = store.start;
    while let Some(header) = file[..store.end].get(at..at + VARIABLE_HEADER_BYTES)
        && header.starts_with(&VARIABLE_MARK)
    {
        let name_at = at + VARIABLE_HEADER_BYTES;
        // A power loss can leave a header without a state. The firmware continues right behind it.
        if header[STATE] == ERASED {
            at = name_at;
            continue;
        }

        let value_at = name_at + number(&header[NAME_LENGTH]);
        let end = value_at + number(&header[VALUE_LENGTH]);
        if VALID_STATES.contains(&header[STATE]) && value_at < end && end <= store.end {
            found.push(Variable {
                whole: at..end,
                name: name_at..value_at,
            });
        }
        at = end.next_multiple_of(ALIGNMENT);
    }
    found
}

/// Returns the positions of the values of the valid variables with this name.
pub(super) fn values(file: &[u8], name: &str) -> Vec<usize> {
    let wanted: Vec<u8> = name
        .encode_utf16()
        .chain([0])
        .flat_map(u16::to_le_bytes)
        .collect();
    variables(file)
        .into_iter()
        .filter(|variable| file[variable.name.clone()] == wanted)
        .map(|variable| variable.name.end)
        .collect()
}

/// Returns true if firmware of 2 MiB cannot take the variables of a file.
pub(in crate::qemu) fn needs_large_firmware(file: &[u8]) -> bool {
    let sizes = Vec::from_iter(variables(file).iter().map(|variable| variable.whole.len()));
    let is_much = sizes.iter().sum::<usize>() > SMALL_TOTAL_BYTES_MAX
        || sizes.iter().any(|bytes| *bytes > SMALL_VARIABLE_BYTES_MAX);
    file.len() > SMALL_FILE_BYTES && is_much
}

/// Returns a copy of `template` with the variables of `file` in place of its own, or `None` if it cannot take them.
pub(super) fn copy_into(file: &[u8], template: &[u8]) -> Option<Vec<u8>> {
    let (format, store) = store_in(template)?;
    if store_in(file)?.0 != format
        || template.len() <= SMALL_FILE_BYTES && needs_large_firmware(file)
    {
        return None;
    }

    let mut converted = template.to_vec();
    converted[store.clone()].fill(ERASED);
    let mut at = store.start;
    for variable in variables(file) {
        let end = at + variable.whole.len();
        converted[..store.end]
            .get_mut(at..end)?
            .copy_from_slice(&file[variable.whole]);
        at = end.next_multiple_of(ALIGNMENT);
    }
    Some(converted)
}
