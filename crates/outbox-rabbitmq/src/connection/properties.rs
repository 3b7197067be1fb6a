//! Percent-encodes the properties and header names that are not UTF-8, so that lapin can parse the rest. No I/O.

use lapin::types::parsing::parse_value;

// Each property that is present has a bit in the property flags. These are the bits of the properties that are not
// short strings.
const HEADERS: u16 = 13;
const DELIVERY_MODE: u16 = 12;
const PRIORITY: u16 = 11;
const TIMESTAMP: u16 = 6;

/// Returns the repaired flags and properties, or `None` if they are otherwise invalid or a string would be too long.
pub(super) fn repair(properties: &[u8]) -> Option<Vec<u8>> {
    let (flag_bytes, mut input) = properties.split_first_chunk::<2>()?;
    let flags = u16::from_be_bytes(*flag_bytes);
    let mut output = flag_bytes.to_vec();

    // The properties follow in the order of their bits, from the highest. The two lowest bits stand for no property.
    for bit in (2..16_u16).rev() {
        let is_present = flags & (1 << bit) != 0;
        if !is_present {
            continue;
        }

        match bit {
            HEADERS => copy_table(&mut input, &mut output)?,
            DELIVERY_MODE | PRIORITY => output.extend_from_slice(input.split_off(..1)?),
            TIMESTAMP => output.extend_from_slice(input.split_off(..8)?),
            _ => copy_short_string(&mut input, &mut output)?,
        }
    }

    Some(output)
}

/// Moves a header table from `input` to `output`, repairing its names. The values are copied unchanged.
fn copy_table(input: &mut &[u8], output: &mut Vec<u8>) -> Option<()> {
    let size = u32::from_be_bytes(input.split_off(..4)?.try_into().ok()?);
    let mut entries = input.split_off(..usize::try_from(size).ok()?)?;

    let mut table = Vec::new();
    while !entries.is_empty() {
        copy_short_string(&mut entries, &mut table)?;

        // Parse the value only to find its end.
        let (rest, _value) = parse_value(entries).ok()?;
        let value_bytes = entries.len() - rest.len();
        table.extend_from_slice(&entries[..value_bytes]);
        entries = rest;
    }

    output.extend(u32::try_from(table.len()).ok()?.to_be_bytes());
    output.extend(table);
    Some(())
}

/// Moves a short string from `input` to `output`, percent-encoding it if it is not UTF-8.
fn copy_short_string(input: &mut &[u8], output: &mut Vec<u8>) -> Option<()> {
    let length = usize::from(*input.split_off_first()?);
    let bytes = input.split_off(..length)?;

    let text = match str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => percent_encoded(bytes),
    };

    output.push(u8::try_from(text.len()).ok()?);
    output.extend_from_slice(text.as_bytes());
    Some(())
}

/// Encodes `%` and every byte that is not printable ASCII, so that different IDs stay different.
pub(super) fn percent_encoded(bytes: &[u8]) -> String {
    let mut text = String::new();
    for &byte in bytes {
        match byte {
            b' '..=b'~' if byte != b'%' => text.push(char::from(byte)),
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
    text
}
