//! Parses a metrics page. It only needs to handle OkapiFS's own pages, which have one sample per
//! line.

/// One sample of a metric.
#[derive(Clone, PartialEq, Debug)]
pub struct Sample {
    /// The metric's name, without the `okapifs_` prefix.
    pub name: String,
    pub(crate) labels: Vec<(String, String)>,
    pub value: f64,
}

impl Sample {
    pub fn label(&self, name: &str) -> Option<&str> {
        let found = self.labels.iter().find(|(label, _)| label == name);
        found.map(|(_, value)| value.as_str())
    }
}

/// Returns the samples of a page. Lines that cannot be parsed are skipped, because another version
/// may have written them.
pub fn samples(page: &str) -> impl Iterator<Item = Sample> {
    page.lines().filter_map(sample)
}

fn sample(line: &str) -> Option<Sample> {
    let line = line.strip_prefix("okapifs_")?;
    let end = line.find(['{', ' '])?;
    let (name, mut rest) = line.split_at(end);
    let mut labels = Vec::new();
    if let Some(list) = rest.strip_prefix('{') {
        rest = list;
        while !rest.starts_with('}') {
            let (label, value) = rest.trim_start_matches(',').split_once("=\"")?;
            let (value, after) = quoted(value)?;
            labels.push((label.to_owned(), value));
            rest = after;
        }
        rest = &rest[1..];
    }
    Some(Sample { name: name.to_owned(), labels, value: rest.trim().parse().ok()? })
}

/// Parses a value up to its closing quotation mark. Returns the value and the remaining text.
fn quoted(text: &str) -> Option<(String, &str)> {
    let (mut value, mut chars) = (String::new(), text.char_indices());
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => value.push(match chars.next()?.1 {
                'n' => '\n',
                other => other,
            }),
            _ => value.push(c),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::metrics::Page;

    #[test]
    fn a_metrics_page_parses_back_to_its_samples() {
        let path = "/mnt/\"a\\b\"\n, c=\"d\"} 7";
        let mut page = Page::of(path.to_owned());
        page.counters("read_bytes_total", "Bytes.", [(Some(("op", "x")), 1.5), (None, 2.0)]);
        let read: Vec<Sample> = samples(&page.text()).collect();
        assert_eq!(read.len(), 2);
        assert_eq!((read[0].label("unit"), read[0].label("op")), (Some(path), Some("x")));
        assert_eq!((read[0].name.as_str(), read[0].value), ("read_bytes_total", 1.5));
        assert_eq!((read[1].label("op"), read[1].value), (None, 2.0));
        for odd in ["", "okapifs_a", "okapifs_a{", "okapifs_a{b=\"c} 1", "okapifs_a x", "other 1"] {
            assert_eq!(samples(odd).count(), 0, "{odd}");
        }
    }
}
