"""The simulated world of the member machines: time, clocks, disks, processes and the network."""
