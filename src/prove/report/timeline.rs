//! The report's holder timeline: a lane per lock, a bar per grant and a band per fault.
//!
//! A long run does not fit on a screen, so the chart shows the window with the most faults,
//! expiries and unknown outcomes. The caption states which window that is.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use super::escaped;
use crate::grant_facts::{GrantFacts, GrantMap};
use crate::history::{Call, Mode, Records};

/// Maximum length of the window, in seconds. A grant of 0.1 s is then two pixels wide.
const WINDOW_S: u64 = 60;
/// Maximum number of locks shown.
const LANES_MAX: usize = 24;
/// Number of rows per lane, for concurrent holders of a lock.
const ROWS: usize = 3;
const ROW_HEIGHT: usize = 7;
const LANE_HEIGHT: usize = ROWS * ROW_HEIGHT + 5;
const LABEL_WIDTH: f64 = 140.0;
const WIDTH: f64 = 1_200.0;
const TOP: usize = 18;

/// How much an expiry, an unknown outcome and a fault count in the choice of the window.
const EXPIRY_WEIGHT: usize = 1;
const UNKNOWN_OUTCOME_WEIGHT: usize = 3;
const FAULT_WEIGHT: usize = 20;

/// Renders the HTML report's timeline of lock holders, with its heading and caption. A long run
/// would be unreadable, so the chart shows only its most eventful `WINDOW_S` seconds.
pub(super) fn section(grants: &GrantMap<'_>, records: &Records) -> String {
    // Round up, so that the last partial second is included.
    let end_s = records.duration().as_secs() + 1;
    let from_s = busiest_window_start(grants, records, end_s);
    let to_s = end_s.min(from_s + WINDOW_S);
    let chart = Chart { from_s, to_s };

    let mut by_lock: BTreeMap<&str, Vec<&GrantFacts>> = BTreeMap::new();
    for grant in grants.values() {
        // A grant is relevant from its response until its client stopped relying on it, or until it
        // was last seen held if that is later.
        if chart.shows(
            grant.returned_at,
            grant.local_deadline.max(grant.returned_at).max(grant.held_at),
        ) {
            by_lock.entry(&grant.lock).or_default().push(grant);
        }
    }

    // Keep the locks with the most grants, and show them in the order of their names.
    let lock_count = by_lock.len();
    let mut lanes: Vec<(&str, Vec<&GrantFacts>)> = by_lock.into_iter().collect();
    lanes.sort_by_key(|(_, grants)| Reverse(grants.len()));
    lanes.truncate(LANES_MAX);
    lanes.sort_by_key(|(lock, _)| *lock);

    let is_excerpt = to_s - from_s < end_s || lanes.len() < lock_count;
    let scope = if is_excerpt {
        format!(
            "The period from {from_s} s to {to_s} s of {end_s} s, which has the most activity, and \
             {} of {lock_count} locks.",
            lanes.len()
        )
    } else {
        "The whole run.".to_owned()
    };
    format!(
        "<h2>Holders</h2><p>{scope} Bars: <span style='color:#2f6fb5'>exclusive</span>, \
         <span style='color:#2e8b57'>shared</span>, <span style='color:#7a5ab5'>permits</span>, from \
         the response until the release or the local deadline; a <span class=bad>red end</span> was not \
         released, and expired. Orange ticks: acquires of unknown outcome. Bands: faults.</p>\n{}",
        chart.draw(&lanes, records)
    )
}

/// The start of the window with the most faults, expiries and unknown outcomes, in seconds.
fn busiest_window_start(grants: &GrantMap<'_>, records: &Records, end_s: u64) -> u64 {
    // Give each second a score. A grant that was never released counts as an expiry.
    let mut weight_by_second: BTreeMap<u64, usize> = BTreeMap::new();
    for grant in grants.values().filter(|grant| grant.released_at.is_none()) {
        // A lease may expire after the end of the run.
        let second = grant.expires_from.as_secs().min(end_s);
        *weight_by_second.entry(second).or_default() += EXPIRY_WEIGHT;
    }
    for operation in records.operations.iter().filter(|operation| operation.outcome.is_unknown()) {
        let second = operation.returned_at.as_secs();
        *weight_by_second.entry(second).or_default() += UNKNOWN_OUTCOME_WEIGHT;
    }
    for fault in &records.faults {
        *weight_by_second.entry(fault.started_at.as_secs()).or_default() += FAULT_WEIGHT;
    }

    // Try a window every five seconds. Of equally busy windows, the earliest is chosen.
    let mut busiest_start = 0;
    let mut highest_weight = 0;
    for start in (0..end_s.saturating_sub(WINDOW_S)).step_by(5) {
        let window = weight_by_second.range(start..start + WINDOW_S);
        let weight: usize = window.map(|(_, weight)| weight).sum();
        if weight > highest_weight {
            busiest_start = start;
            highest_weight = weight;
        }
    }
    busiest_start
}

/// The time window of the holder timeline, which maps times to x coordinates.
struct Chart {
    from_s: u64,
    to_s: u64,
}

impl Chart {
    /// Whether any part of this interval is in the window.
    fn shows(&self, start: Duration, end: Duration) -> bool {
        end >= Duration::from_secs(self.from_s) && start <= Duration::from_secs(self.to_s)
    }

    /// The x coordinate of a time. Times outside the window map to its edges.
    fn x(&self, time: Duration) -> f64 {
        let (from, to) = (Duration::from_secs(self.from_s), Duration::from_secs(self.to_s));
        let offset = time.clamp(from, to).saturating_sub(from);
        LABEL_WIDTH + offset.div_duration_f64(to.saturating_sub(from)) * (WIDTH - LABEL_WIDTH)
    }

    /// Renders the timeline as SVG, with one horizontal lane for each lock and its grants.
    fn draw(&self, lanes: &[(&str, Vec<&GrantFacts>)], records: &Records) -> String {
        let height = TOP + LANE_HEIGHT * lanes.len() + 4;
        let mut svg = format!("<svg width='{WIDTH}' height='{height}'>\n");

        // The background comes first, because SVG paints later elements over earlier ones.
        self.draw_faults(&mut svg, records, height);
        self.draw_time_axis(&mut svg, height);

        for (index, (lock, grants)) in lanes.iter().enumerate() {
            let top = TOP + index * LANE_HEIGHT;
            let label_y = top + LANE_HEIGHT / 2 + 3;
            let _infallible = writeln!(
                svg,
                "<line x1='0' x2='{WIDTH}' y1='{top}' y2='{top}' stroke='#e4e4e4'/>\
                 <text x='4' y='{label_y}'>{}</text>",
                escaped(lock)
            );
            self.draw_grants(&mut svg, grants, top);
            self.draw_unknown_acquires(&mut svg, records, lock, top);
        }
        svg + "</svg>"
    }

    fn draw_faults(&self, svg: &mut String, records: &Records, height: usize) {
        for fault in &records.faults {
            if !self.shows(fault.started_at, fault.ended_at) {
                continue;
            }

            let x = self.x(fault.started_at);
            // Even the shortest fault must be visible.
            let width = (self.x(fault.ended_at) - x).max(1.0);
            let label = escaped(&fault.what);
            let _infallible = writeln!(
                svg,
                "<rect x='{x:.1}' y='0' width='{width:.1}' height='{height}' fill='#f3b6b0' \
                 fill-opacity='.45'><title>{label}</title></rect>\
                 <text x='{:.1}' y='12' style='font-size:9px'>{label}</text>",
                x + 2.0
            );
        }
    }

    fn draw_time_axis(&self, svg: &mut String, height: usize) {
        for second in (self.from_s..=self.to_s).step_by(5) {
            let x = self.x(Duration::from_secs(second));
            let _infallible = writeln!(
                svg,
                "<line x1='{x:.1}' x2='{x:.1}' y1='{TOP}' y2='{height}' stroke='#ddd'/>\
                 <text x='{x:.1}' y='{height}' dy='-1' style='font-size:9px'>{second} s</text>"
            );
        }
    }

    /// Draws the grants of one lock into the lane that starts at the y coordinate `top`. A bar
    /// spans the time in which the client relied on the lease. It ends at `local_deadline`, which a
    /// release has already shortened to the time at which the release was sent.
    fn draw_grants(&self, svg: &mut String, grants: &[&GrantFacts], top: usize) {
        let mut grants = grants.to_vec();
        grants.sort_by_key(|grant| grant.returned_at);

        let mut row_ends = [Duration::ZERO; ROWS];
        for grant in grants {
            // Put concurrent holders in separate rows. If all rows are taken, overlap in the last.
            let end = grant.local_deadline.max(grant.returned_at);
            let free_row = row_ends.iter().position(|row_end| *row_end <= grant.returned_at);
            let row = free_row.unwrap_or(ROWS - 1);
            row_ends[row] = row_ends[row].max(end);

            // The offsets leave small gaps between bars. Even the shortest grant is one pixel wide.
            let x = self.x(grant.returned_at);
            let y = top + 3 + row * ROW_HEIGHT;
            let width = (self.x(end) - x).max(1.0);
            let height = ROW_HEIGHT - 1;
            let colour = match grant.mode {
                Mode::Exclusive => "#2f6fb5",
                Mode::Shared => "#2e8b57",
                Mode::Permits { .. } => "#7a5ab5",
            };
            let _infallible = writeln!(
                svg,
                "<rect x='{x:.1}' y='{y}' width='{width:.1}' height='{height}' fill='{colour}'>\
                 <title>token {}, request {:x}, {:?} to {end:?}</title></rect>",
                grant.token, grant.request, grant.returned_at
            );

            // A red end marks a lease that expired.
            if grant.released_at.is_none() {
                let _infallible = writeln!(
                    svg,
                    "<rect x='{:.1}' y='{y}' width='3' height='{height}' fill='#c62828'/>",
                    x + width
                );
            }
        }
    }

    /// Draws a tick for each acquire of `lock` that has an unknown outcome.
    fn draw_unknown_acquires(&self, svg: &mut String, records: &Records, lock: &str, top: usize) {
        for operation in &records.operations {
            let Call::Acquire { lock_requests, .. } = &operation.call else { continue };
            if operation.outcome.is_unknown()
                && lock_requests.iter().any(|lock_request| lock_request.lock == lock)
                && self.shows(operation.returned_at, operation.returned_at)
            {
                let x = self.x(operation.returned_at);
                let _infallible = writeln!(
                    svg,
                    "<rect x='{x:.1}' y='{top}' width='2' height='{LANE_HEIGHT}' fill='#e08a00'/>"
                );
            }
        }
    }
}
