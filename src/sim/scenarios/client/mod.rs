//! Scenarios of one client's calls, against real monitors and servers.
