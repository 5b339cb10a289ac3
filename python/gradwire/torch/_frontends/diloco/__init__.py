"""DiLoCo: sites train on their own and average their progress every few steps."""
