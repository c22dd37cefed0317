"""Plans that many agents edit at once, also offline."""
