//! Scenarios in which machines fail, join and leave.
