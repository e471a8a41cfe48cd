"""The browser that other tests rely on."""

import asyncio

import pytest

from support.browser import Tab


@pytest.mark.slow
def test_a_tab_reports_errors_and_leaves_no_event_loop_running(tmp_path):
    page = tmp_path / "page.html"
    page.write_text(
        """<meta http-equiv="Content-Security-Policy" content="img-src 'none'">"""
        "<script>throw new Error('broken')</script><img src='blocked.png'>Text"
    )
    with Tab() as tab:
        assert tab.visit(page.as_uri()) == "Text"
    assert "broken" in tab.errors
    assert any("blocked.png" in error for error in tab.errors)
    assert asyncio.run(asyncio.sleep(0, "ran")) == "ran"
