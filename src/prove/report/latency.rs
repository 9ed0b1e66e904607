//! The report's latency chart: a scatter plot of the operations over time, on a logarithmic axis.

use std::fmt::Write as _;
use std::time::Duration;

use crate::history::{Operation, Outcome, Records};

/// Target number of dots. With more operations than this, the fast ones are sampled.
const DOTS: usize = 6_000;
/// Operations that take at least this long are always drawn.
const SLOW: Duration = Duration::from_secs(1);
const WIDTH: f64 = 1_200.0;
const HEIGHT: f64 = 220.0;
/// The axis spans five powers of ten, from 0.1 ms.
const DECADES: f64 = 5.0;

/// Renders the HTML report's scatter chart of request latencies, with its heading and caption.
pub(super) fn section(records: &Records) -> String {
    // The time axis is scaled by `end_s`, so it must not be zero.
    let end_s = records.duration().as_secs_f64().max(1.0);

    // Draw about `DOTS` dots at most. Slow requests are drawn regardless of the sampling.
    let sample_every = records.operations.len().div_ceil(DOTS).max(1);

    let mut svg = format!("<svg width='{WIDTH}' height='{HEIGHT}'>\n");
    draw_faults(&mut svg, records, end_s);
    draw_grid(&mut svg);
    draw_operations(&mut svg, records, end_s, sample_every);

    let selection = if sample_every == 1 {
        "Every request"
    } else {
        "A sample of the requests, and all above 1 s"
    };
    format!(
        "<h2>Latencies</h2><p>{selection}, over {end_s:.0} s: \
         <span style='color:#2f6fb5'>ok</span>, <span class=dim>rejected</span>, \
         <span style='color:#e08a00'>unknown</span>. Latencies include waiting for the lock.</p>\n\
         {svg}</svg>"
    )
}

fn draw_faults(svg: &mut String, records: &Records, end_s: f64) {
    for fault in &records.faults {
        let x = x_of(fault.started_at, end_s);
        // Even the shortest fault must be visible.
        let width = (x_of(fault.ended_at, end_s) - x).max(1.0);
        let _infallible = writeln!(
            svg,
            "<rect x='{x:.1}' y='0' width='{width:.1}' height='{HEIGHT}' fill='#f3b6b0' \
             fill-opacity='.45'/>"
        );
    }
}

fn draw_grid(svg: &mut String) {
    for (ms, label) in [(1.0, "1 ms"), (10.0, "10 ms"), (100.0, "100 ms"), (1e3, "1 s")] {
        let y = y_of(ms / 1e3);
        let _infallible = writeln!(
            svg,
            "<line x1='0' x2='{WIDTH}' y1='{y:.1}' y2='{y:.1}' stroke='#ddd'/>\
             <text x='2' y='{y:.1}' dy='-2'>{label}</text>"
        );
    }
}

/// Draws a dot for each slow operation, and for one in `sample_every` of the others.
fn draw_operations(svg: &mut String, records: &Records, end_s: f64, sample_every: usize) {
    for (index, operation) in records.operations.iter().enumerate() {
        let latency = operation.latency();
        if index % sample_every != 0 && latency < SLOW {
            continue;
        }

        let colour = match &operation.outcome {
            Outcome::Ok(_) => "#2f6fb5",
            Outcome::Failed(_) => "#999",
            Outcome::Unknown(_) => "#e08a00",
        };
        let x = x_of(operation.returned_at, end_s);
        let y = y_of(latency.as_secs_f64());
        let _infallible =
            writeln!(svg, "<circle cx='{x:.1}' cy='{y:.1}' r='1.3' fill='{colour}'/>");
    }
}

fn x_of(time: Duration, end_s: f64) -> f64 {
    time.as_secs_f64() / end_s * WIDTH
}

fn y_of(latency_s: f64) -> f64 {
    let decades = (latency_s.max(1e-4) / 1e-4).log10().min(DECADES);
    HEIGHT - 4.0 - decades / DECADES * (HEIGHT - 14.0)
}

/// Sorted latencies of the successful operations.
pub(super) fn sorted<'a>(operations: impl Iterator<Item = &'a Operation>) -> Vec<Duration> {
    let mut latencies: Vec<Duration> =
        operations.filter(|operation| operation.outcome.is_ok()).map(Operation::latency).collect();
    latencies.sort_unstable();
    latencies
}

/// The given percentile of sorted durations.
pub fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(index).copied().unwrap_or_default()
}
