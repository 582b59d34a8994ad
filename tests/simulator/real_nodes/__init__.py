"""Real nodes in the simulator: they run the driver, mesh, links and websockets of the product."""
