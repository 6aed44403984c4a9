"""Support code for `quorate.programs.schedules`, whose own files are its components."""
