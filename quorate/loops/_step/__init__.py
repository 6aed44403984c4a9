"""All that happens between `backward()` and the update, for both transports."""
