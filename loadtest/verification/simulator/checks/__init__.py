"""What must hold during lasting faults and at the end of a run."""
