//! Tests of named holders and ticks that a script cannot express.

mod encoding;
mod ticks;
