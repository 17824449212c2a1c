//! Sizes and counts as people write them: `4096`, `64M`, `1.5 GiB`, `300GB`, `1,000,000`.
//!
//! Disks are sold by powers of ten and measured by powers of two, and both are called giga. Here
//! `G` and `GiB` are 2^30 bytes, and `GB` is 10^9. A size with two readings (`1,500G`, `300Gb`) is
//! refused, and the message shows both.

use super::words;

const LETTERS: [char; 6] = ['K', 'M', 'G', 'T', 'P', 'E'];
const PREFIXES: [[&str; 2]; 6] = [
    ["kilo", "kibi"],
    ["mega", "mebi"],
    ["giga", "gibi"],
    ["tera", "tebi"],
    ["peta", "pebi"],
    ["exa", "exbi"],
];
/// Characters that separate groups of three digits, and never a fraction.
const SEPARATORS: [char; 4] = ['_', ' ', '\'', '’'];

/// Reads a size in bytes, rounded down.
pub fn parse(text: &str) -> Result<u64, String> {
    let tidy = words::tidy(text);
    let (number, unit) = split(&tidy);
    let explain = || {
        format!("{text:?} is not a size: write a number and K, M, G, T or P, as in 1.5G or 300GB")
    };
    let factor = factor(unit).ok_or_else(|| match unit.strip_suffix('b') {
        Some(letter) if LETTERS.iter().any(|known| letter == known.to_string()) => {
            format!("{text:?} may be bits: write {number}{letter}B or {number}{letter}iB")
        }
        _ => explain(),
    })?;
    scaled(number, unit, factor).unwrap_or_else(|| Err(explain()))
}

/// Reads a number of things: `1000000`, `1,000,000`, `1M` or `500k`.
pub fn count(text: &str) -> Result<u64, String> {
    let tidy = words::tidy(text);
    let (number, unit) = split(&tidy);
    let power = ["", "k", "m", "g"].iter().position(|known| unit.eq_ignore_ascii_case(known));
    let count = power.and_then(|power| scaled(number, unit, 1000_u128.pow(power as u32)));
    count.unwrap_or_else(|| Err(format!("{text:?} is not a number: write 500000, 500k or 2M")))
}

/// Returns the number and the unit.
fn split(text: &str) -> (&str, &str) {
    let is_number = |c: char| c.is_ascii_digit() || ".,".contains(c) || SEPARATORS.contains(&c);
    let (number, unit) = text.split_at(text.find(|c| !is_number(c)).unwrap_or(text.len()));
    (number.trim_end(), unit)
}

/// Multiplies exactly. Returns `None` if `number` is not a number.
fn scaled(number: &str, unit: &str, factor: u128) -> Option<Result<u64, String>> {
    let (whole, fraction) = match (grouped(number), decimal(number)) {
        // Bytes and files have no fractions, so `4,096` has one reading.
        (Some(whole), _) if factor == 1 => (whole, ""),
        (Some(whole), Some((_, fraction))) if number.contains(',') && !fraction.is_empty() => {
            let point = number.replace(',', ".");
            return Some(Err(format!(
                "{number}{unit} may be two sizes: write {whole}{unit} or {point}{unit}"
            )));
        }
        (_, Some(both)) => both,
        (whole, None) => (whole?, ""),
    };
    if factor == 1 && !fraction.is_empty() {
        return Some(Err(format!("{number} is not a whole number: write a unit, as in {number}G")));
    }
    let product = (|| {
        let scale = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
        let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
        u64::try_from(digits.checked_mul(factor)? / scale).ok()
    })();
    Some(
        product.ok_or_else(|| format!("{number} times {factor} is too large: use a smaller value")),
    )
}

/// Returns the digits of a whole number, which may be written in groups of three.
fn grouped(number: &str) -> Option<String> {
    let is_digits = |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_digit());
    let Some(separator) = number.chars().find(|c| !c.is_ascii_digit()) else {
        return is_digits(number).then(|| number.to_owned());
    };
    let groups: Vec<&str> = number.split(separator).collect();
    let is_grouped = groups.iter().all(|group| is_digits(group))
        && groups[0].len() <= 3
        && !number.starts_with('0')
        && groups[1..].iter().all(|group| group.len() == 3)
        // A single point always begins a fraction.
        && (separator != '.' || groups.len() > 2);
    is_grouped.then(|| groups.concat())
}

/// Returns the digits before and after a decimal point or comma.
fn decimal(number: &str) -> Option<(String, &str)> {
    let (whole, fraction) = number.rsplit_once(['.', ','])?;
    let mark = &number[whole.len()..=whole.len()];
    let is_fraction = !fraction.is_empty() && fraction.chars().all(|c| c.is_ascii_digit());
    let digits = if whole.is_empty() { "0".to_owned() } else { grouped(whole)? };
    (is_fraction && !whole.contains(mark)).then_some((digits, fraction))
}

/// Returns the bytes in a unit. Case does not matter, except that `Gb` may be bits.
fn factor(unit: &str) -> Option<u128> {
    let lower = unit.to_ascii_lowercase();
    let word = lower.strip_suffix("bytes").or_else(|| lower.strip_suffix("byte"));
    if matches!(lower.as_str(), "" | "b") || word == Some("") {
        return Some(1);
    }
    let index = LETTERS.iter().position(|letter| lower.starts_with(letter.to_ascii_lowercase()))?;
    let [decimal, binary] = PREFIXES[index];
    let base: u128 = match &lower[1..] {
        "" | "i" | "ib" => 1024,
        "b" if unit.ends_with('B') || unit == lower => 1000,
        _ if word == Some(binary) => 1024,
        _ if word == Some(decimal) => 1000,
        _ => return None,
    };
    Some(base.pow(index as u32 + 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::random::Random;
    use okapifs_runtime::sim::SeededRandom;

    #[test]
    fn sizes_are_read_as_people_write_them() {
        let sizes = [
            ("0", 0),
            ("4096", 4096),
            ("64M", 64 << 20),
            ("64m", 64 << 20),
            ("2TiB", 2 << 40),
            ("1.5G", 3 << 29),
            ("0.5K", 512),
            (" 300 GB ", 300_000_000_000),
            ("300gb", 300_000_000_000),
            ("300GiB", 300 << 30),
            ("100B", 100),
            ("1.3G", 1_395_864_371),
            ("1023 bytes", 1023),
            ("1,5G", 3 << 29),
            ("0,500 GiB", 1 << 29),
            (".5G", 1 << 29),
            ("1.500G", 3 << 29),
            ("4,096", 4096),
            ("1_000 MB", 1_000_000_000),
            ("1.000.000", 1_000_000),
            ("1\u{202f}000\u{a0}kB", 1_000_000),
            ("1,024.5 KiB", 1_049_088),
            ("10Gi", 10 << 30),
            ("2 Terabytes", 2_000_000_000_000),
            ("1 gibibyte", 1 << 30),
        ];
        for (text, bytes) in sizes {
            assert_eq!(parse(text), Ok(bytes), "{text:?}");
        }
    }

    #[test]
    fn invalid_sizes_are_refused_with_an_explanation() {
        let refused = [
            ("1,500G", "write 1500G or 1.500G"),
            ("300Gb", "300GB or 300GiB"),
            ("1.5", "1.5G"),
            ("99999999P", "99999999 times 1125899906842624"),
            ("99999999999999999999999999999999999999999", "too large"),
        ];
        for (text, why) in refused {
            let error = parse(text).expect_err(text);
            assert!(error.contains(why), "{error}");
        }
        for text in [
            "", "M", "-1", "1X", "1.", "1,00,0", "1.2.3G", "1 2", "0x10", "1e9", "none", "١G", "1é",
        ] {
            assert!(parse(text).is_err_and(|error| error.contains("not a size")), "{text:?}");
        }
    }

    #[test]
    fn printed_sizes_are_read_back() {
        for bytes in [0, 1, 1023, 1536, 3 << 29, 5 << 50] {
            assert_eq!(parse(&crate::print::bytes(bytes)), Ok(bytes));
        }
    }

    #[test]
    fn counts_are_decimal() {
        for text in ["1500000", "1,500,000", "1 500 000", "1.5M", "1500k"] {
            assert_eq!(count(text), Ok(1_500_000), "{text}");
        }
        for text in ["", "1.5", "1GiB", "1,500k"] {
            count(text).expect_err(text);
        }
    }

    /// Any input is either parsed to its exact value or rejected, and never causes a panic.
    #[test]
    fn nothing_is_misread() {
        let random = SeededRandom::new(17);
        let below = |end: u64| random.u64() % end;
        for _ in 0..20_000 {
            let (power, digits) = (u32::try_from(below(6)).expect("small"), below(4));
            let (whole, fraction) =
                (below(1 << below(40)), below(10_u64.pow(u32::try_from(digits).expect("small"))));
            let (suffix, base) = [("", 1024_u128), ("iB", 1024), ("B", 1000)]
                [usize::try_from(below(3)).expect("small")];
            let unit = match power {
                0 => String::new(),
                _ => format!("{}{suffix}", LETTERS[power as usize - 1]),
            };
            let text = match digits {
                0 => format!("{whole}{unit}"),
                _ => format!("{whole}.{fraction:0width$}{unit}", width = digits as usize),
            };
            let scale = 10_u128.pow(u32::try_from(digits).expect("small"));
            let exact =
                (u128::from(whole) * scale + u128::from(fraction)) * base.pow(power) / scale;
            let expected = u64::try_from(exact).ok().filter(|_| power > 0 || digits == 0);
            assert_eq!(parse(&text).ok(), expected, "{text}");
        }
        let letters: Vec<char> = "0159.,_ -+KMGTPkiIbBeEé".chars().collect();
        for _ in 0..20_000 {
            let pick = |_| letters[usize::try_from(below(letters.len() as u64)).expect("small")];
            let text: String = (0..below(8)).map(pick).collect();
            if parse(&text).is_ok() {
                let number = text.trim().trim_start_matches(['.', ',']);
                assert!(number.starts_with(|c: char| c.is_ascii_digit()), "{text:?}");
            }
        }
    }
}
