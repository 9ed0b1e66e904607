//! Renders a benchmark report as an SVG chart, with one line of latency percentiles per request
//! kind on a logarithmic axis.

use std::fmt::Write as _;

use crate::report::{BenchReport, Latency};

const WIDTH: f64 = 900.0;
const HEIGHT: f64 = 460.0;
const LEFT: f64 = 80.0;
const RIGHT: f64 = 560.0;
const TOP: f64 = 80.0;
const BOTTOM: f64 = 420.0;

/// Colours that people with colour blindness can distinguish.
const COLOURS: [&str; 6] = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9"];

const COLUMNS: [&str; 6] = ["50 %", "90 %", "99 %", "99.9 %", "99.99 %", "max"];

fn columns(latency: &Latency) -> [u64; 6] {
    let Latency { p50_us, p90_us, p99_us, p999_us, p9999_us, max_us, .. } = *latency;
    [p50_us, p90_us, p99_us, p999_us, p9999_us, max_us]
}

/// Renders the latency percentiles of a report as an SVG document.
pub fn draw(report: &BenchReport) -> String {
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" \
         font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n"
    );
    for (row, title) in (0_u8..).zip(titles(report)) {
        text(&mut svg, LEFT, 28.0 + 20.0 * f64::from(row), "black", &title);
    }

    // Draw a grid line for each power of ten, and a label for each percentile.
    let axis = LatencyAxis::covering(report);
    for power in axis.lowest_power..=axis.highest_power {
        let y = axis.y(power.into());
        text(&mut svg, 20.0, y + 4.0, "black", &short(10_u64.pow(power)));
        line(&mut svg, "#dddddd", [(LEFT, y), (RIGHT, y)]);
    }
    for (column, label) in (0..).zip(COLUMNS) {
        text(&mut svg, column_x(column) - 12.0, BOTTOM + 18.0, "black", label);
    }

    // Draw a line and a row of the legend for each request kind.
    for (row, ((kind, latency), colour)) in (0_u8..).zip(report.latency.iter().zip(COLOURS)) {
        let points =
            (0..).zip(columns(latency)).map(|(column, us)| (column_x(column), axis.y(log10(us))));
        line(&mut svg, colour, points);

        let [p50, _, p99, _, _, max] = columns(latency).map(short);
        let legend = format!("{}: p50 {p50}, p99 {p99}, max {max}", kind.replace('_', " "));
        text(&mut svg, RIGHT + 30.0, TOP + 20.0 * f64::from(row), colour, &legend);
    }

    svg.push_str("</svg>\n");
    svg
}

/// The chart's logarithmic axis, from 10^`lowest_power` to 10^`highest_power` microseconds.
struct LatencyAxis {
    lowest_power: u32,
    highest_power: u32,
}

impl LatencyAxis {
    /// An axis that includes all latencies of the report.
    fn covering(report: &BenchReport) -> Self {
        let latencies_us = report.latency.values().flat_map(columns);
        // Zero has no logarithm.
        let lowest_us = latencies_us.clone().min().unwrap_or(1).max(1);
        let highest_us = latencies_us.max().unwrap_or(1).max(1);
        Self { lowest_power: lowest_us.ilog10(), highest_power: highest_us.ilog10() + 1 }
    }

    /// The y coordinate of 10^`power` microseconds.
    fn y(&self, power: f64) -> f64 {
        let decades = f64::from(self.highest_power - self.lowest_power);
        BOTTOM - (BOTTOM - TOP) * (power - f64::from(self.lowest_power)) / decades
    }
}

fn column_x(column: u32) -> f64 {
    LEFT + (RIGHT - LEFT) * f64::from(column) / 5.0
}

fn titles(report: &BenchReport) -> [String; 2] {
    let load_model = match report.rate_per_s {
        Some(rate) => {
            format!("target rate {rate} operations/s; latency is measured from the scheduled start")
        }
        None => "closed loop: each client sends its next request after the response".to_owned(),
    };

    let BenchReport { workload, operations_per_s, clients, seconds, errors, .. } = report;
    [
        format!("{workload}: {operations_per_s:.0} operations/s with {clients} clients"),
        format!("{seconds:.0} s, {errors} errors; {load_model}"),
    ]
}

#[expect(clippy::cast_precision_loss, reason = "a picture is not that exact")]
fn log10(us: u64) -> f64 {
    (us.max(1) as f64).log10()
}

fn line(svg: &mut String, colour: &str, points: impl IntoIterator<Item = (f64, f64)>) {
    let pairs: Vec<String> = points.into_iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    let points = pairs.join(" ");
    let _ = writeln!(svg, r#"<polyline points="{points}" fill="none" stroke="{colour}"/>"#);
}

fn text(svg: &mut String, x: f64, y: f64, colour: &str, content: &str) {
    let escaped = content.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let _ = writeln!(svg, r#"<text x="{x:.1}" y="{y:.1}" fill="{colour}">{escaped}</text>"#);
}

/// Formats a latency in a suitable unit, such as `999 us`, `1.00 ms` or `1.23 s`.
#[expect(clippy::cast_precision_loss, reason = "latencies are far below 2^52 us")]
pub fn short(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} us"),
        1_000..1_000_000 => format!("{:.2} ms", us as f64 / 1_000.0),
        _ => format!("{:.2} s", us as f64 / 1_000_000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::plan;
    use crate::report::tests::report;

    /// Asserts that tags are properly nested and that text contains no unescaped angle bracket.
    fn assert_is_well_formed(svg: &str) {
        let mut open = Vec::new();
        for part in svg.split('<').skip(1) {
            let (tag, text) = part.split_once('>').expect("a tag ends");
            assert!(!text.contains('>'), "a bare bracket: {text}");
            assert!(tag.matches('"').count().is_multiple_of(2), "quotes pair: {tag}");
            let name = tag.trim_start_matches('/').split([' ', '/']).next().unwrap_or_default();
            if tag.starts_with('/') {
                assert_eq!(open.pop(), Some(name), "</{name}>");
            } else if !tag.ends_with('/') {
                open.push(name);
            }
        }
        assert!(open.is_empty(), "left open: {open:?}");
    }

    #[test]
    fn chart_is_well_formed_and_shows_percentiles() {
        let report = report(&plan());
        let svg = draw(&report);
        assert_is_well_formed(&svg);
        for word in ["99.9 %", "1.00 ms", "1.00 s", "acquire: p50 50", "release"] {
            assert!(svg.contains(word), "{word} is not in:\n{svg}");
        }
    }

    #[test]
    fn chart_lines_rise_monotonically_within_bounds() {
        let svg = draw(&report(&plan()));
        for line in svg.lines().filter_map(|line| line.strip_prefix("<polyline points=\"")) {
            let points = line.split('"').next().expect("the line has points");
            let mut last = (LEFT, BOTTOM);
            for point in points.split(' ') {
                let (x, y) = point.split_once(',').expect("the point has a comma");
                let (x, y): (f64, f64) =
                    (x.parse().expect("x is a number"), y.parse().expect("y is a number"));
                assert!(x >= last.0 && y <= last.1, "{point} after {last:?}");
                assert!(x <= RIGHT && y >= TOP, "{point} is outside");
                last = (x, y);
            }
        }
    }

    #[test]
    fn chart_of_empty_report_is_well_formed() {
        let mut report = report(&plan());
        report.latency.clear();
        assert_is_well_formed(&draw(&report));
    }

    #[test]
    fn latency_is_formatted_in_suitable_unit() {
        let formatted = [999, 1_000, 1_234_567].map(short);
        assert_eq!(formatted, ["999 us", "1.00 ms", "1.23 s"]);
    }
}
