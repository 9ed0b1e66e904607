//! Parses the metrics text of a node.

/// A node id and the node's metrics text.
pub(super) type NodePage<'a> = (u64, &'a str);

/// Returns the value of a metric without labels.
pub(super) fn number(page: &str, metric: &str) -> Option<i64> {
    page.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix(' ')?.trim().parse().ok())
}

/// Returns the label value and the sample of each series of a metric that has one label.
pub(super) fn series<'a>(page: &'a str, metric: &'a str) -> impl Iterator<Item = (&'a str, i64)> {
    page.lines().filter_map(move |line| {
        let (_, rest) = line.strip_prefix(metric)?.strip_prefix('{')?.split_once('"')?;
        let (label, value) = rest.split_once("\"} ")?;
        Some((label, value.trim().parse().ok()?))
    })
}

/// Returns the sample of the series with the given label value.
pub(super) fn labelled(page: &str, metric: &str, label: &str) -> Option<i64> {
    series(page, metric).find(|(it, _)| *it == label).map(|(_, value)| value)
}
