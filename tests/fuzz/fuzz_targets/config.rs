//! Fuzzes the configuration parser. Input is either rejected with error messages, or yields a
//! configuration that survives a round trip.

use oarlock_node::config::Config;

pub(crate) fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match Config::parse(text, []) {
        Ok(config) => {
            let written = toml::to_string(&config).expect("a configuration can be written");
            assert_eq!(Config::parse(&written, []), Ok(config));
        }
        Err(errors) => {
            assert!(
                !errors.0.is_empty() && errors.0.iter().all(|error| !error.is_empty()),
                "{errors:?}"
            );
        }
    }
}
