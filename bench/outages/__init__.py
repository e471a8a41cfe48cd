"""What failures cost a job with long rounds."""
