"""Text generation for many callers at once, on one machine or on several that divide the model's blocks."""
