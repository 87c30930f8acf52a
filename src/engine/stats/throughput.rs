//! Converts running message totals to rates.

use oncewire_core::log::Time;

/// Message rates, in messages per second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Throughput {
    /// Messages published per second, by clients and by the application.
    pub messages_in: f64,
    /// Messages sent to clients per second.
    pub messages_out: f64,
}

/// Computes rates from successive readings of the totals. Holds the last reading: its time, and the totals of
/// incoming and outgoing messages.
#[derive(Debug, Clone, Copy, Default)]
pub struct ThroughputMeter(Option<(Time, u64, u64)>);

impl ThroughputMeter {
    /// Stores a reading of the running totals `messages_in` and `messages_out`, and returns the rates since
    /// the previous reading. A rate is 0 at the first reading, if the time has not advanced, or if its total
    /// has decreased.
    pub fn update(&mut self, now: Time, messages_in: u64, messages_out: u64) -> Throughput {
        let last = self.0.replace((now, messages_in, messages_out));
        let Some((last_at, last_in, last_out)) = last else {
            return Throughput::default();
        };
        if now <= last_at {
            return Throughput::default();
        }
        let rate = |total: u64, last: u64| {
            total.saturating_sub(last) as f64 * 1000.0 / (now.0 - last_at.0) as f64
        };
        Throughput {
            messages_in: rate(messages_in, last_in),
            messages_out: rate(messages_out, last_out),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_zero_on_a_first_reading_a_counter_reset_or_a_stopped_clock() {
        let mut meter = ThroughputMeter::default();
        assert_eq!(meter.update(Time(1000), 500, 900), Throughput::default());
        assert_eq!(
            meter.update(Time(3000), 501, 1000),
            Throughput {
                messages_in: 0.5,
                messages_out: 50.0
            }
        );
        assert_eq!(meter.update(Time(4000), 1, 1), Throughput::default());
        assert_eq!(meter.update(Time(4000), 9, 9), Throughput::default());
    }
}
