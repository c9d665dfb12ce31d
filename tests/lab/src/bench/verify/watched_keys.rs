//! Selects every n-th key for verification.

use parking_lot::Mutex;

/// A `T` for each watched key.
#[derive(Debug)]
pub(super) struct WatchedKeys<T> {
    /// A key is watched if its number is a multiple of this. `None` if no key is watched.
    stride: Option<u32>,
    states: Vec<Mutex<T>>,
}

impl<T: Default> WatchedKeys<T> {
    /// Selects up to `watched` of `keys` keys, evenly spaced.
    pub fn new(keys: u32, watched: u32) -> Self {
        let stride = (watched > 0).then(|| keys.div_ceil(watched).max(1));
        let count = stride.map_or(0, |stride| keys.div_ceil(stride));
        Self { stride, states: (0..count).map(|_| Mutex::default()).collect() }
    }

    /// Returns the numbers of the watched keys.
    pub fn key_numbers(&self) -> Vec<u32> {
        let count = u32::try_from(self.states.len()).unwrap_or(u32::MAX);
        (0..count).map(|index| index * self.stride.unwrap_or(1)).collect()
    }

    /// Returns the state of `key`, or `None` if it is not watched.
    pub fn get(&self, key: u32) -> Option<&Mutex<T>> {
        let stride = self.stride?;
        let index = key.is_multiple_of(stride).then_some(key / stride)?;
        self.states.get(usize::try_from(index).ok()?)
    }
}
