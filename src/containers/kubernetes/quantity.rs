//! Parses Kubernetes quantities. Unlike in our own sizes, `G` is decimal here and `m` means milli.

/// Returns a number of bytes, rounded up, or `None` if the text is invalid or too large.
pub(super) fn bytes(text: &str) -> Option<i64> {
    let (number, suffix) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let binary =
        ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"].into_iter().zip(1..).find(|(unit, _)| *unit == suffix);
    let decimal = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"]
        .into_iter()
        .zip(-3..)
        .find(|(unit, _)| *unit == suffix);
    let (digits, exponent): (u128, i32) = match (binary, decimal) {
        (Some((_, power)), _) => (digits.checked_mul(1024_u128.pow(power))?, 0),
        (_, Some((_, power))) => (digits, 3 * power),
        _ => (digits, suffix.strip_prefix(['e', 'E'])?.parse().ok()?),
    };
    let exponent = exponent.checked_sub(fraction.len().try_into().ok()?)?;
    let scale = 10_u128.checked_pow(exponent.unsigned_abs())?;
    let bytes = if exponent < 0 { digits.div_ceil(scale) } else { digits.checked_mul(scale)? };
    bytes.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::bytes;

    #[test]
    fn quantities_are_parsed_as_in_kubernetes() {
        let cases = [
            ("7", 7),
            ("1.5Gi", 3 << 29),
            ("2G", 2_000_000_000),
            ("12e3", 12_000),
            ("1E", 10_i64.pow(18)),
            ("1181116006400m", 1_181_116_007),
        ];
        for (text, expected) in cases {
            assert_eq!(bytes(text), Some(expected), "{text}");
        }
        for text in ["", "Gi", "-1", "1GB", "8Ei", "1e99", "1.2.3"] {
            assert_eq!(bytes(text), None, "{text}");
        }
    }
}
