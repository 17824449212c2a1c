//! Normalizes typed or pasted values, and parses the keywords that several options share.

/// Returns the value without the quotes, invisible characters and odd spaces that come with
/// pasting.
pub fn tidy(text: &str) -> String {
    let is_invisible = |c| matches!(c, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}');
    let dash = |c| if matches!(c, '\u{2010}'..='\u{2014}' | '\u{2212}') { '-' } else { c };
    let visible: String = text.chars().filter(|c| !is_invisible(*c)).map(dash).collect();
    let unquoted = visible.trim().trim_matches(['"', '\'', '“', '”', '„', '‘', '’']);
    unquoted.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns true for the words that switch a setting off.
pub fn is_off(text: &str) -> bool {
    let words = ["off", "none", "no", "never", "false", "disable", "disabled"];
    words.contains(&tidy(text).to_lowercase().as_str())
}

/// Returns true for the words that lift a limit.
pub fn is_unlimited(text: &str) -> bool {
    is_off(text) || tidy(text).eq_ignore_ascii_case("unlimited")
}

pub fn yes_or_no(text: &str) -> Result<bool, String> {
    match tidy(text).to_lowercase().as_str() {
        "yes" | "y" | "true" | "on" | "1" => Ok(true),
        "no" | "n" | "false" | "off" | "0" => Ok(false),
        _ => Err("write yes or no".to_owned()),
    }
}

/// Reads `50` or `50%`.
pub fn per_cent(text: &str) -> Result<u64, String> {
    let number = tidy(text).trim_end_matches(['%', ' ']).parse();
    number.map_err(|_| format!("{text:?} is not a percentage: write a whole number, as in 50"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pasted_values_are_cleaned_up() {
        assert_eq!(tidy("\u{feff} “1.5\u{a0} GiB”\r\n"), "1.5 GiB");
        assert!(is_off("OFF") && is_unlimited(" None") && is_unlimited("Unlimited"));
        assert!(!is_off("unlimited") && !is_off(""));
        assert_eq!((yes_or_no("True"), yes_or_no("No")), (Ok(true), Ok(false)));
        assert_eq!((per_cent("50 %"), per_cent("7")), (Ok(50), Ok(7)));
        per_cent("0.5").expect_err("half a per cent, or one half");
    }
}
