"""The server of a federation of loops: connections, enrolment and storage."""
