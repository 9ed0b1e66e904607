//! Parses the metrics text of a node.

/// A node id and the node's metrics text.
pub(super) type NodeMetrics<'a> = (u64, &'a str);

/// Returns the value of a metric without labels, from a line such as `oarlock_disk_low 1`.
pub(super) fn number(text: &str, metric: &str) -> Option<i64> {
    // Requiring the space excludes metrics whose name only starts with `metric`.
    text.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix(' ')?.trim().parse().ok())
}

/// Returns the label value and the sample of each series of a metric that has one label.
pub(super) fn series<'a>(text: &'a str, metric: &'a str) -> impl Iterator<Item = (&'a str, i64)> {
    text.lines().filter_map(move |line| parse_series(line, metric))
}

/// Returns `("leases", 7)` for `METRIC{limit="leases"} 7`, and `None` for any other metric.
fn parse_series<'a>(line: &'a str, metric: &str) -> Option<(&'a str, i64)> {
    let after_name = line.strip_prefix(metric)?.strip_prefix('{')?;
    let (_label_name, rest) = after_name.split_once('"')?;
    let (label_value, sample) = rest.split_once("\"} ")?;
    Some((label_value, sample.trim().parse().ok()?))
}

/// Returns the sample of the series with the given label value.
pub(super) fn labelled(text: &str, metric: &str, label_value: &str) -> Option<i64> {
    series(text, metric).find(|(value, _)| *value == label_value).map(|(_, sample)| sample)
}
