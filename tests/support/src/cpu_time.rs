//! Measures the work of a computation, independently of how busy the host is.

use std::time::Duration;

/// Returns the CPU time that the calling thread has used. Its resolution is 10 ms.
pub fn thread_cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
    // The user and system times are the 14th and 15th fields, in hundredths of a second. The second field is
    // the thread's name in parentheses.
    let times = stat.rsplit_once(')').unwrap().1.split_whitespace().skip(11).take(2);
    Duration::from_millis(10 * times.map(|time| time.parse::<u64>().unwrap()).sum::<u64>())
}
