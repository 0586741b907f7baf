"""What acts during a drill: the fault injector, the load's controls and the operator."""
